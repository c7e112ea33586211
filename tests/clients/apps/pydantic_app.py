"""A chat with Pydantic AI: pydantic_app.py default|chat QUESTION ..."""

import sys

from connection import model, provider
from pydantic_ai import Agent
from pydantic_ai.models.openai import OpenAIChatModel


def weather(city: str) -> str:
    """Returns the weather."""
    return f"{city} is sunny."


chosen = OpenAIChatModel("local", provider=provider) if sys.argv[1] == "chat" else model
agent = Agent(chosen, instructions="Be brief.", tools=[weather])
messages = []
for question in sys.argv[2:]:
    result = agent.run_sync(question, message_history=messages)
    messages = result.all_messages()
    print(result.output)
