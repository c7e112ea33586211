"""Draws the settings and the steps of a sequence. Any subset of either is a valid sequence too.

A setting is a pair of a name and a value. Names with dashes are flags of the engine.
"""

import random

from . import api, flags

KINDS = {"plain": 4, "mrope": 1, "window": 6, "hybrid": 4, "recurrent": 2}
MOVES = {
    "open": 5,
    "continue": 7,
    "regenerate": 3,
    "edit end": 4,
    "edit history": 1,
    "prefill": 0.5,
    "tool result": 0.5,
}
EVENTS = {"ask": 24, "restart engine": 2, "restart gateway": 1, "restart server": 0.4, "ask together": 0.3}
FLAG_CHANCES = [(flags.CACHING, 0.3), (flags.SERVING, 0.05), (flags.COMPUTING, 0.025), (flags.NEUTRAL, 0.015)]


class Generator(random.Random):
    def __init__(self, seed, supported):
        """`supported` are the flags of this build."""
        super().__init__(seed)
        self.chances = {flag: chance for table, chance in FLAG_CHANCES for flag in table if flag in supported}
        self.settings = {"kind": self.weighted(KINDS)}
        self.settings |= {name: True for name in ("tenants", "durable") if self.chance(0.2)}
        self.settings |= {flag: self.choice(flags.DRAWN[flag]) for flag, p in self.chances.items() if self.chance(p)}
        if "--models-max" in self.settings:
            self.settings["second kind"] = self.weighted(KINDS)
        self.systems = [self.text(self.choice([10, 60, 350])) for _ in range(2)]
        self.documents = [self.text(self.choice([10, 200, 400, 700])) for _ in range(2)]
        self.asked = []

    def chance(self, probability):
        return self.random() < probability

    def weighted(self, weights):
        return self.choices(list(weights), list(weights.values()))[0]

    def text(self, longest):
        """Returns the arguments of `llama_stack.text`."""
        return self.randrange(10_000), self.randint(longest // 3, longest)

    def sequence(self):
        steps = [self.ask(), *(self.step() for _ in range(self.randint(4, 11)))]
        while steps[-1]["do"].startswith(("restart", "sleep")):
            steps.pop()
        return list(self.settings.items()), steps

    def step(self):
        match event := self.weighted(EVENTS | {"sleep": 4 * ("--sleep-idle-seconds" in self.settings)}):
            case "ask":
                return self.ask()
            case "ask together":
                asks = [self.ask(is_alone=False) for _ in range(3)]
                if self.settings.get("--models-max") == "1":
                    # The router unloads a busy model to make room for another.
                    asks = [each | {"model": asks[0]["model"]} for each in asks]
                return {"do": event, "asks": asks}
            case "restart engine":
                return {"do": event, "change": self.change() if self.chance(0.4) else {}}
            case "restart gateway":
                return {"do": event, "kill": self.chance(0.5)}
        return {"do": event}

    def change(self):
        if self.chance(0.1):
            return {"weights": self.randrange(2)}
        present = [flag for flag in self.settings if flag in self.chances]
        flag = self.choice(self.choice([present or list(self.chances), list(flags.COMPUTING), list(self.chances)]))
        return {flag: self.choice([value for value in [*flags.DRAWN[flag], None] if value != self.settings.get(flag)])}

    def ask(self, is_alone=True):
        move = self.weighted(MOVES) if self.asked else "open"
        step = {"do": move, "id": len(self.asked), "text": self.text(self.choice([10, 40, 120]))}
        parent = {}
        if move == "open":
            step["system"], step["document"] = (each[self.chance(0.3)] for each in (self.systems, self.documents))
        else:
            # An older parent is another conversation, or a branch.
            parent = self.asked[-1] if self.chance(0.6) else self.choice(self.asked)
            step["parent"] = parent["id"]
        for name, setting in (("tenant", "tenants"), ("model", "--models-max")):
            if setting in self.settings:
                step[name] = parent[name] if parent and self.chance(0.8) else self.randrange(2)
        if "--mmproj" in self.settings and self.chance(0.5) and move == "continue":
            step["image"] = self.randrange(2)
        if self.chance(0.3):
            step["stream"] = True
        if is_alone:
            step |= self.request(parent)
        self.asked.append(step)
        return step

    def request(self, parent):
        enabled = {route: 2 for route, flag in api.ENABLED_BY.items() if flag in self.settings}
        route = self.weighted(api.OFFERED | api.DIRECT | enabled)
        if parent.get("route") == api.RESPONSES and self.chance(0.5):
            route = api.RESPONSES
        request = {} if route == api.CHAT else {"route": route}
        if route == api.COMPLETIONS:
            request["form"] = self.weighted({"text": 4, "tokens": 2, "mixed": 1, "list": 1})
        if route in (api.CHAT, api.RESPONSES) and self.chance(0.06):
            request["cancel"] = self.choice(["before the reply", "within the reply"])
        elif route in (api.CHAT, api.COMPLETIONS):
            for table in (api.CACHING, api.SAMPLING, api.REPORTING):
                if self.chance(0.15):
                    request["options"] = request.get("options", {}) | self.choice(table)
        return request
