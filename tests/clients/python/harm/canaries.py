"""Names and values for data that can be recognized in any output."""

import re
import uuid

# Data in the family of the locks `order:N` can differ from them only in its ID.
FIRST_DATA_ORDER = 7_770_000
UUID_PREFIX = "da7ada7ada7a"
PATTERN = re.compile(r"canary|da7ada7a-?da7a|order(:|%3A)777\d{4}")


def name(family, identifier):
    return f"canary_{family}:{identifier}"


def order_name(number):
    return f"order:{FIRST_DATA_ORDER + number}"


def text(random):
    return f"canary value {random.getrandbits(48):x}"


def token(random):
    """A value that looks like the token of a lock library: a UUID, with or without its hyphens."""
    value = uuid.UUID(f"{UUID_PREFIX}{random.getrandbits(80):020x}")
    return random.choice([str(value), value.hex])


def find(output):
    """Returns the first canary in `output` with the text around it, or None."""
    match = PATTERN.search(output)
    return match and output[max(0, match.start() - 80) : match.end() + 80]
