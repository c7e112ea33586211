"""A chat with Anthropic's SDK: anthropic_app.py default QUESTION ..."""

import sys

from connection import client

CITY = {"type": "object", "properties": {"city": {"type": "string"}}}
OPTIONS = {
    "model": "local",
    "max_tokens": 100,
    "system": [{"type": "text", "text": "Be brief.", "cache_control": {"type": "ephemeral"}}],
    "tools": [{"name": "weather", "description": "Returns the weather.", "input_schema": CITY}],
}

messages = []
for content in sys.argv[2:]:
    while content:
        messages.append({"role": "user", "content": content})
        with client.messages.stream(messages=messages, **OPTIONS) as stream:
            blocks = stream.get_final_message().content
        messages.append({"role": "assistant", "content": blocks})
        calls = [block for block in blocks if block.type == "tool_use"]
        content = [{"type": "tool_result", "tool_use_id": call.id, "content": "sunny"} for call in calls]
    print(blocks[-1].text)
