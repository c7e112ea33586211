"""What the documentation guarantees about each session. Nothing here talks to a server."""

import itertools
from dataclasses import dataclass, field, replace
from pathlib import Path

TOKENS_PER_BLOCK = 16
ANY_PIN = "any"  # Neither the archive nor the session files of an old release guarantee to keep a pin.


def is_conversation(name):
    return name.startswith("conv_")


@dataclass(frozen=True, eq=False, repr=False)
class State:
    """An acknowledged state of a session. The bytes of a block follow from its key.

    The gateway chooses the token ids of a conversation, so the user's message stands for each id of its turn.
    """

    keys: tuple = ()
    tokens: tuple = ()
    parent: "State | None" = None
    serial: int = field(default_factory=itertools.count().__next__)

    def __repr__(self):
        return f"{len(self.keys)} blocks and {len(self.tokens)} tokens"

    @property
    def size(self):
        return len(self.keys), len(self.tokens)

    @property
    def origin(self):
        """Identifies the session, whose name another one can have later."""
        return self.lineage()[-1]

    def lineage(self):
        return [self, *(self.parent.lineage() if self.parent else [])]

    def history(self, name):
        """What a client reads: the token ids, or the user's messages."""
        return tuple(filter(None, dict.fromkeys(self.tokens))) if is_conversation(name) else self.tokens

    def after(self, parent):
        return State(self.keys, self.tokens, parent)

    def extended(self, keys, tokens):
        return State(self.keys + keys, self.tokens + tokens, self)

    def cut(self, blocks, tokens=None):
        return State(self.keys[:blocks], self.tokens[: blocks * TOKENS_PER_BLOCK if tokens is None else tokens], self)

    def copy(self):
        """The same content as another session, without the history."""
        return State(self.keys, self.tokens)

    def follows(self, other):
        """Whether clients have made this state out of `other`."""
        return other in self.lineage()

    def contains(self, other):
        return self.keys[: len(other.keys)] == other.keys and self.tokens[: len(other.tokens)] == other.tokens

    def keeps_part_of_last_append(self, other):
        lengths = [len(state.tokens) for state in other.lineage() if len(state.tokens) < len(other.tokens)]
        return bool(lengths) and self.contains(other.cut(0, max(lengths) + 1))

    def equals(self, other):
        return (self.keys, self.tokens) == (other.keys, other.tokens)

    def supersedes(self, other):
        """Whether `other` may be dropped for this state."""
        return self.follows(other) or self.contains(other)


@dataclass(frozen=True)
class Stored:
    """A session in a data folder. A damaged one has lost its disk, and was not seen whole since."""

    state: State
    pin: str | None = None
    is_damaged: bool = False


@dataclass(frozen=True)
class Backup:
    folder: Path
    sessions: dict
    master_keys: tuple
    nvme_mib: int
    unarchived: list
    takeovers: int


@dataclass(frozen=True)
class SessionFile:
    path: Path
    name: str
    session: Stored
    master_key: str | None


class Model:
    def __init__(self):
        self.stored = {}  # name -> Stored
        self.archived = {}  # name -> the states that the archive has acknowledged, and must keep. The last one is its newest
        self.idle = set()  # the names that have left, and have not returned since
        self.deleted = {}  # name -> the origins of the sessions whose deletion the archive has recorded
        self.private = set()
        self.takeovers = 0  # of the archive, by a backup, a new data folder or a second cluster
        self.backups = []
        self.same_appends = []  # the backups since which no session was built from the archive, which joins its appends
        self.proofs = {}  # a state in a backup -> the uploaded states that name its last append
        self.files = []

    def whole(self):
        return [name for name, session in self.stored.items() if not session.is_damaged]

    def damaged(self):
        return [name for name, session in self.stored.items() if session.is_damaged]

    def only_archived(self):
        return [name for name in self.archived if name not in self.stored]

    def copies(self, name):
        return self.archived.get(name, [])

    def newer_copies(self, name):
        """The archived states that continue the stored one."""
        state = self.stored[name].state
        return [copy for copy in self.copies(name) if copy is not state and copy.follows(state)]

    def rivals(self, name):
        """The archived states in which the stored session was continued differently."""
        state = self.stored[name].state
        return [c for c in self.copies(name) if c.origin is state.origin and not (c.follows(state) or state.follows(c))]

    def unarchived(self):
        return [name for name, session in self.stored.items() if session.state not in self.copies(name)]

    def unprovable(self, backup):
        """The sessions of a backup whose newest copy may just as well come from a cluster that never had their last change."""
        states = {name: backup.sessions[name].state for name in backup.unarchived if backup.takeovers < self.takeovers}
        return [n for n, s in states.items() for c in self.copies(n)[-1:] if c.follows(s) and not self.proves(c, s)]

    def proves(self, copy, state):
        """Whether the token ids of an archived copy show that it has had all of a state."""
        return any(copy.contains(proof) for proof in [state, *self.proofs.get(state, [])])

    def take_over(self):
        self.takeovers += 1
        self.same_appends.clear()

    def repairable(self):
        """The damaged sessions whose data is all in the archive."""
        states = {name: self.stored[name].state for name in self.damaged()}
        return [n for n, s in states.items() if any(c.follows(s) and c.contains(s) for c in self.copies(n))]

    def unique_copies(self, name):
        """The archived states with data that the server cannot give."""
        if name not in self.whole():
            return self.copies(name)
        return [copy for copy in self.copies(name) if not self.stored[name].state.supersedes(copy)]

    def is_all_well(self):
        return not self.damaged() and all(s.state.follows(c) for n, s in self.stored.items() for c in self.copies(n))

    def restored(self, name):
        """What a restore from the archive can make of a session."""
        return [Stored(copy, ANY_PIN) for copy in self.copies(name)]

    def allowed(self, name):
        """What a call can find under this name: only the newest state."""
        return [self.stored[name]] if name in self.stored else self.restored(name)[-1:]

    def delete(self, name):
        states = self.archived.pop(name, []) + ([self.stored.pop(name).state] if name in self.stored else [])
        self.deleted.setdefault(name, set()).update(state.origin for state in states)
        self.idle.discard(name)

    def restore(self, backup, has_archive):
        """Returns the names of the sessions that must catch up with the archive."""
        deleted = self.deleted if has_archive else {}
        self.take_over()
        self.stored = {n: s for n, s in backup.sessions.items() if s.state.origin not in deleted.get(n, ())}
        behind = [name for name in self.stored if self.newer_copies(name)]
        for name in behind:
            self.change(name, state=self.newer_copies(name)[-1], pin=ANY_PIN)
        return behind

    def change(self, name, **fields):
        self.stored[name] = replace(self.stored[name], **fields)

    def upload(self, name, replaced_sizes):
        """The archive may keep a superseded copy as `replaced`, for example one that was truncated after a backup."""
        state = self.stored[name].state
        others = [copy for copy in self.copies(name) if copy is not state]
        kept = [c for c in others if not state.supersedes(c) or c.size in replaced_sizes]
        self.archived[name] = [*kept, state]
        for former in (backup.sessions[name] for backup in self.same_appends if name in backup.sessions):
            if not former.is_damaged and state.keeps_part_of_last_append(former.state):
                self.proofs.setdefault(former.state, set()).add(state)

    def lose_nvme(self):
        self.same_appends.clear()
        for name, session in self.stored.items():
            self.change(name, is_damaged=bool(session.state.tokens))
