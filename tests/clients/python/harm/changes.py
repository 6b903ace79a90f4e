"""The ways in which a client can change a key that it has created with `SET NX`."""

from dataclasses import dataclass

from .traffic import COMPARE_AND_DELETE, run_script

LEASE_MS = 3_600_000

# KEY is the key, VALUE its value, and SPARE another key in its slot.
CHANGES = {
    "nothing": [],
    "incr": ["INCR KEY"],
    "decr-incr": ["DECR KEY", "INCR KEY"],
    "append": ["APPEND KEY 7"],
    "setrange": ["SETRANGE KEY 0 9"],
    "setbit": ["SETBIT KEY 4 1"],
    "set": ["SET KEY other KEEPTTL"],
    "set-same": [f"SET KEY VALUE PX {LEASE_MS // 2}"],
    "getset": ["GETSET KEY other"],
    "mset": ["MSET SPARE other KEY other"],
    "rename-away": ["RENAME KEY SPARE"],
    "rename-onto": ["SET SPARE other", "RENAME SPARE KEY"],
    "copy-onto": ["SET SPARE other", "COPY SPARE KEY REPLACE"],
    "store-onto": ["ZADD SPARE 1 member", "ZUNIONSTORE KEY 1 SPARE"],
    "persist": ["PERSIST KEY"],
    "getex-persist": ["GETEX KEY PERSIST"],
    "shorten": [f"PEXPIRE KEY {LEASE_MS // 2}"],
    "lengthen": [f"PEXPIRE KEY {LEASE_MS * 2}"],
    "expire-now": ["PEXPIREAT KEY 1"],
    "del": ["DEL KEY"],
    "unlink": ["UNLINK SPARE KEY"],
    "getdel": ["GETDEL KEY"],
}
RELEASE = "release"


@dataclass(frozen=True)
class Case:
    """One key, the client that creates it, and what another or the same client then does to it."""

    key: str
    value: str
    creator: int
    changer: int
    change: str
    form: str

    @property
    def spare(self):
        return f"{{{self.key}}}:spare"

    def create(self, side):
        return side.clients[self.creator].set(self.key, self.value, nx=True, px=LEASE_MS)

    def apply(self, side):
        client = side.clients[self.changer]
        if self.change == RELEASE:
            return run_script(client, COMPARE_AND_DELETE, [self.key], self.value)
        return FORMS[self.form](self, client)

    def _commands(self):
        words = {"KEY": self.key, "SPARE": self.spare, "VALUE": self.value}
        return [[words.get(word, word) for word in command.split()] for command in CHANGES[self.change]]

    def _send_singly(self, client):
        return [client.execute_command(*command) for command in self._commands()]

    def _send_together(self, client):
        pipeline = client.pipeline(transaction=self.form == "multi")
        for command in self._commands():
            pipeline.execute_command(*command)
        return pipeline.execute()

    def _send_as_script(self, client):
        keys = [self.key, self.spare] if self.form == "script" else [self.spare, self.key]
        words = {"KEY": f"KEYS[{keys.index(self.key) + 1}]", "SPARE": f"KEYS[{keys.index(self.spare) + 1}]"}
        words["VALUE"] = "ARGV[1]"
        calls = (", ".join(words.get(word, f"'{word}'") for word in command.split()) for command in CHANGES[self.change])
        script = "return {" + ", ".join(f"redis.call({call})" for call in calls) + "}"
        return run_script(client, script, keys, *([self.value] if "ARGV" in script else []))


FORMS = {
    "single": Case._send_singly,
    "pipeline": Case._send_together,
    "multi": Case._send_together,
    "script": Case._send_as_script,
    "script-second-key": Case._send_as_script,
}


def draw_cases(random, prefix):
    """Every change in every form, through the same and through the other node, in random order. A key's name describes its case."""
    cases = []
    for change in [*CHANGES, RELEASE]:
        for form in FORMS:
            for route in ["same", "other"]:
                creator = random.randrange(2)
                changer = creator if route == "same" else 1 - creator
                # Both kinds of value are numbers, for INCR. The long one has the length of a token.
                token = str(random.randrange(10**17, 2 * 10**17))
                value = token if change == RELEASE else random.choice(["10", token])
                cases.append(Case(f"{prefix}:{change}:{form}:{route}-node", value, creator, changer, change, form))
    random.shuffle(cases)
    return cases
