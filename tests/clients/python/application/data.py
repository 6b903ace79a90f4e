"""The shop's data: sessions and cache entries, most of which Django creates with the command that also takes a lock."""

import secrets
from dataclasses import dataclass, field

from .expect import expect_equal

# As in Redis. None of these may appear on a dashboard.
KEY_PREFIXES = [":1:django.contrib.sessions", ":1:page:", ":1:payment:", ":1:seats", ":1:shipped:"]


@dataclass
class Customer:
    name: str
    address: str = field(default_factory=lambda: secrets.token_hex(16))
    cookies: dict = field(default_factory=dict)


class Data:
    """Writes through the shops in turn, and remembers what each of them must then read."""

    def __init__(self, shops):
        self._shops = shops
        self._customers = []
        self._former_sessions = []
        self._entries = {}
        self.secrets = list(KEY_PREFIXES)

    def add_customers(self, count):
        for number in range(len(self._customers), len(self._customers) + count):
            shop = self._shops[number % len(self._shops)]
            customer = Customer(f"customer-{number}")
            shop.call("sign_up", name=customer.name, password="secret")
            self._log_in(shop, customer)
            self._customers.append(customer)
            self._cache_entries(shop, number)

    def _log_in(self, shop, customer):
        shop.call("log_in", customer.cookies, name=customer.name, password="secret", address=customer.address)
        self.secrets += [customer.cookies["sessionid"], customer.address]

    def _cache_entries(self, shop, number):
        page = secrets.token_hex(100)
        shop.call("store", key=f"page:{number}", value=page)
        # An idempotency key, whose value looks like a lock's token.
        payment = secrets.token_hex(16)
        expect_equal("cache.add of a new key", shop.call("add", key=f"payment:{number}", value=payment), True)
        self._entries |= {f"page:{number}": page, f"payment:{number}": payment}
        self.secrets += [page, payment]

    def log_out_and_in_again(self):
        customer = self._customers[0]
        self._former_sessions.append(dict(customer.cookies))
        self._shops[1].call("log_out", customer.cookies)
        self._log_in(self._shops[0], customer)

    def reserve_seat(self):
        self._shops[0].call("add", key="seats", value=10)
        self._entries["seats"] = self._shops[1].call("change", key="seats", by=-1)

    def return_seat(self):
        self._entries["seats"] = self._shops[0].call("change", key="seats", by=1)

    def check_through_shops(self):
        for shop in self._shops:
            for customer in self._customers:
                expect_equal(f"the session of {customer.name}", shop.call("account", customer.cookies), [customer.name, customer.address])
            for cookies in self._former_sessions:
                expect_equal("a session that was logged out", shop.call("account", dict(cookies)), ["", None])
            for key, value in self._entries.items():
                expect_equal(f"cache.add of the existing {key}", shop.call("add", key=key, value=secrets.token_hex(16)), False)
                expect_equal(f"the cache entry {key}", shop.call("read", key=key), value)


def read_from_redis(client):
    """The value and the time of expiry of each data key."""
    return {key: (client.get(key), client.pexpiretime(key)) for prefix in KEY_PREFIXES for key in client.keys(f"{prefix}*")}
