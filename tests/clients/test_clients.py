"""Unchanged clients with llama-server, through the gateway and with the engine alone. `-rP` prints their hits."""

import itertools
import json

import pytest
from cued_model import ANSWER, THOUGHT, engine_flags, write_cued_model
from databases import Sqlite
from llama_stack import PATIENT, Stack, computed_by
from programs import LlamaServer
from real_clients import Home
from recorder import Recorder
from references import check_events, check_response

CALLS = {
    "use-weather": ("weather", {"city": "Oslo"}),
    "use-exec": ("exec_command", {"cmd": "cat weather.txt", "login": False}),
    "use-read": ("read", {"filePath": "weather.txt"}),
    "use-shell": ("shell", {"commands": ["date"]}),
    "use-editor": ("apply_patch", {"type": "create_file", "path": "new.txt", "diff": "+new\n"}),
    "use-patch": ("apply_patch", {"input": "*** Begin Patch\n*** Add File: new.txt\n+new\n*** End Patch\n"}),
    "use-search": ("tool_search", {"query": "get_goal"}),
    "use-found": ("call_found_tool", {"name": "goals__get_goal", "arguments": {}}),
}
AGENTS = ("Agents SDK", "agents_app.py")
AI_SDK = ("AI SDK", "ai_app.mjs")
# How each client is run, and its cue. Then further arguments if it needs Chat Completions to work with the engine alone.
CLIENTS = {
    "codex": (Home.codex, (), "use-exec", ()),
    "opencode": (Home.opencode, (), "use-read", ()),
    "anthropic": (Home.app, ("Anthropic's SDK", "anthropic_app.py"), "use-weather", ()),
    "agents": (Home.app, AGENTS, "use-weather", ()),
    "ai": (Home.app, AI_SDK, "use-weather", ("chat",)),
    "langchain": (Home.app, ("LangChain", "langchain_app.py"), "use-weather", ("chat",)),
    "pydantic": (Home.app, ("Pydantic AI", "pydantic_app.py"), "use-weather", ("chat",)),
    "web-ui": (Home.web_ui, (), "More", ()),
}


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return write_cued_model(tmp_path_factory.mktemp("model") / "cued.gguf", CALLS)


@pytest.fixture
def database(tmp_path):
    return Sqlite(tmp_path)


@pytest.fixture
def stack(model, database):
    with Stack(model, [*engine_flags(), "--metrics"], [*database.flags, "--persistent", *PATIENT]) as stack:
        yield stack


@pytest.fixture
def home(tmp_path, installed):
    return Home(tmp_path / "home", installed)


def talk(target, home, client, questions, *arguments):
    """Returns the requests of a conversation, and what the client has shown."""
    with Recorder(target.url) as recorder:
        shown = client(home, questions, *arguments)
    assert [turn.status for turn in recorder.turns] == [200] * (len(questions) + len(CALLS.keys() & questions))
    assert shown.count(ANSWER) == len(questions), shown
    return recorder.turns, shown


def check(turns):
    """Each request finds the former prompt cached. With Responses, that includes the thought and the answer or call."""
    for former, turn in itertools.pairwise(turns):
        assert turn.tokens()[1] >= former.tokens()[0] + 2 * (turn.route == "responses")
    for turn in turns:
        if turn.route == "responses" and turn.request.get("stream"):
            check_events(turn.objects())
        elif turn.route == "responses":
            check_response(*turn.objects())


def results(turn):
    return {item["type"]: str(item) for item in turn.request["input"] if item.get("type", "").endswith("_output")}


@pytest.mark.parametrize("name", CLIENTS)
def test_three_turns_have_at_least_the_hits_of_the_engine_alone(model, stack, database, home, name):
    client, arguments, cue, fallback = CLIENTS[name]
    questions = ["Hello", cue, "Thanks"]
    with LlamaServer(*engine_flags(), model=model) as engine:
        alone, _ = talk(engine, home, client, questions, *arguments, *fallback)
    turns, _ = talk(stack.gateway, Home(home.folder, home.installed), client, questions, *arguments)
    ours, theirs = ([turn.tokens() for turn in each] for each in (turns, alone))
    print(f"{name}: (prompt, cached) through the gateway {ours}, with the engine alone {theirs}")
    check(turns)
    for index in range(1, len(turns)):
        # Codex has longer prompts through the gateway, because the engine alone drops its namespaces.
        longer = max(0, ours[index - 1][0] - theirs[index - 1][0])
        assert ours[index][1] >= theirs[index][1] + longer
    assert ("sunny" in json.dumps(turns[-1].request)) == (cue in CALLS)
    is_stored = turns[0].route == "responses" and turns[0].request.get("store") is not False
    assert database.count("threads") == is_stored


def test_codex_resumes_from_its_former_prompt_after_a_restart_of_everything(stack, home):
    before, _ = talk(stack.gateway, home, Home.codex, ["use-exec"])
    stack.stop_gateway()
    stack.engine.restart()
    assert stack.server.stop() == 0
    stack.server.lose_memory()
    stack.server.start()
    stack.gateway.start()
    [resumed], _ = talk(stack.gateway, home, Home.codex, ["Thanks"])
    former = before[-1].tokens()[0]
    loaded = resumed.tokens()[1]
    computed = computed_by(stack.engine)
    print(f"codex: former prompt {former}, loaded {loaded}, computed since the engine's start {computed}")
    assert loaded >= 0.95 * former
    assert computed <= 0.05 * former


def test_codex_patches_a_file_and_calls_a_tool_that_it_has_searched(stack, home):
    """It offers these tools only to models whose name it knows."""
    flags = ("--model", "gpt-5.5", "--sandbox", "workspace-write")
    turns, _ = talk(stack.gateway, home, Home.codex, ["use-patch", "use-search", "use-found"], *flags)
    check(turns)
    assert (home.project / "new.txt").read_text() == "new\n"
    assert '"goal":null' in results(turns[-1])["function_call_output"]


def test_the_agents_sdk_executes_built_in_tools(stack, database, home):
    turns, _ = talk(stack.gateway, home, Home.app, ["use-shell", "use-editor", "Thanks"], *AGENTS, "built-in")
    check(turns)
    assert "ran date" in results(turns[-1])["shell_call_output"]
    assert "created new.txt" in results(turns[-1])["apply_patch_call_output"]
    assert database.count("threads") == 1


def test_the_ai_sdk_shows_and_returns_reasoning_that_is_not_stored(stack, home):
    turns, shown = talk(stack.gateway, home, Home.app, ["use-weather", "Thanks"], *AI_SDK, "unstored")
    check(turns)
    assert THOUGHT in shown


def test_the_ai_sdk_repeats_its_system_message_when_it_continues_by_id(stack, home):
    check(talk(stack.gateway, home, Home.app, ["Hello", "More", "Thanks"], *AI_SDK, "previous")[0])


def test_opencode_returns_its_reasoning_with_responses(stack, home):
    turns, _ = talk(stack.gateway, home, Home.opencode, ["use-read"], "@ai-sdk/openai")
    check(turns)
    assert "sunny" in results(turns[-1])["function_call_output"]
