"""Writes and reads the turns of a conversation."""

from scripted_engine import MODEL


def say(client, conversation, text, **options):
    return client.responses.create(model=MODEL, conversation=conversation, input=text, **options)


def texts(client, conversation):
    return [item.content[0].text for item in client.conversations.items.list(conversation, order="asc")]
