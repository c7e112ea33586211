"""A chat with the Agents SDK: agents_app.py default|built-in QUESTION ..."""

import sys

from agents import Agent, ApplyPatchTool, Runner, ShellTool, SQLiteSession, WebSearchTool, function_tool
from agents.editor import ApplyPatchOperation
from connection import model


@function_tool
def weather(city: str) -> str:
    """Returns the weather."""
    return f"{city} is sunny."


class Editor:
    def create_file(self, operation: ApplyPatchOperation) -> str:
        return f"created {operation.path}"


tools = [weather]
if sys.argv[1] == "built-in":
    shell = ShellTool(executor=lambda request: f"ran {request.data.action.commands[0]}")
    tools += [shell, ApplyPatchTool(editor=Editor()), WebSearchTool()]
agent = Agent(name="assistant", instructions="Be brief.", model=model, tools=tools)
session = SQLiteSession("chat")
for question in sys.argv[2:]:
    print(Runner.run_sync(agent, question, session=session).final_output)
