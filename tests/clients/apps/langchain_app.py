"""A streamed chat with LangChain: langchain_app.py default|chat QUESTION ..."""

import sys

from connection import model
from langchain.agents import create_agent


def weather(city: str) -> str:
    """Returns the weather."""
    return f"{city} is sunny."


model.streaming = True
if sys.argv[1] == "chat":
    model.use_responses_api = False
agent = create_agent(model, [weather], system_prompt="Be brief.")
messages = []
for question in sys.argv[2:]:
    messages = agent.invoke({"messages": [*messages, ("user", question)]})["messages"]
    print(messages[-1].text)
