"""The tools and the reward of `demo --task agent`. trl.GRPOTrainer takes them as they are."""

import random
import re
from typing import Any

WORDS = {
    "customer": "Ada Ben Carl Dana Eva Frank Grace Hugo Ivan Julia Karl Lisa Max Nora Omar Paul",
    "product": "bag bed bench bowl box chair cup desk door lamp plate shelf sofa table tray vase",
    "city": "Berlin Boston Cairo Dublin London Madrid Oslo Paris Rome Tokyo",
    "language": "Arabic Dutch English French German Greek Hindi Polish Spanish Turkish",
    "color": "black blue brown green orange pink purple red white yellow",
    "material": "bamboo brass clay copper glass leather plastic steel stone wood",
}
FIELDS = {"customer": ("city", "language"), "product": ("color", "material")}
"""The fields of the two records to which an order refers."""

_ANSWERS = {w for fields in FIELDS.values() for f in fields for w in WORDS[f].lower().split()}


class Shop:
    """A shop's database, whose entries are drawn anew for each order."""

    def reset(self, order: int, **_other_columns: object) -> None:
        rng = random.Random(order)
        self.facts = {name: rng.choice(words.split()) for name, words in WORDS.items()}
        self.facts["order"] = str(order)

    def get_order(self, id: int) -> dict[str, str]:
        """Returns the customer and the product of an order.

        Args:
            id: The number of the order.
        """
        return self._record("order", id, ("customer", "product"))

    def get_customer(self, name: str) -> dict[str, str]:
        """Returns a customer's city and language.

        Args:
            name: The name of the customer.
        """
        return self._record("customer", name, FIELDS["customer"])

    def get_product(self, name: str) -> dict[str, str]:
        """Returns a product's color and material.

        Args:
            name: The name of the product.
        """
        return self._record("product", name, FIELDS["product"])

    def _record(self, table: str, key: object, fields: tuple[str, ...]) -> dict[str, str]:
        if str(key) != self.facts[table]:
            raise LookupError(f"no such {table}")
        return {field: self.facts[field] for field in fields}


def is_right(
    completions: list[list[dict[str, Any]]],
    environments: list[Shop],
    field: list[str],
    **_other_columns: object,
) -> list[float]:
    """Returns 1 for a final answer that names the right value and no other of any field, else 0."""
    return [
        float(_named_in(messages[-1]) == {shop.facts[asked].lower()})
        for messages, shop, asked in zip(completions, environments, field, strict=True)
    ]


def _named_in(message: dict[str, Any]) -> set[str]:
    if message["role"] != "assistant" or message.get("tool_calls"):
        return set()
    return _ANSWERS.intersection(re.findall("[a-z]+", message["content"].lower()))


environment_factory = Shop
