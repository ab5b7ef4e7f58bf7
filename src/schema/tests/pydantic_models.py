"""Writes the fixtures of pydantic 2: `python pydantic_models.py > pydantic.json`. Needs `pydantic[email]`.

Each model has a valid value, and for each path of a violation the fields that cause it. pydantic confirms both.
The fixtures come from version 2.13, because later versions give a `Decimal` no pattern.
"""

import json
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum, IntEnum
from typing import Annotated, Any, Generic, Literal, Optional, TypeVar, Union
from uuid import UUID

from pydantic import Base64Bytes, BaseModel, ConfigDict, EmailStr, Field, HttpUrl, SecretStr, ValidationError

T = TypeVar("T")


class Role(str, Enum):
    ADMIN = "admin"
    MEMBER = "member"


class Priority(IntEnum):
    LOW = 1
    HIGH = 2


class Address(BaseModel):
    city: str
    zip: str = Field(pattern=r"^\d{5}$")


class User(BaseModel):
    id: UUID
    email: EmailStr
    nickname: Optional[str] = Field(None, max_length=8, json_schema_extra={"x-unique": True})
    role: Role = Field(Role.MEMBER, json_schema_extra={"x-index": True})
    address: Optional[Address] = None


class Product(BaseModel):
    price: Decimal = Field(gt=0, max_digits=10, decimal_places=2)
    discount: Decimal = Decimal(0)
    weight: float = Field(lt=100, multiple_of=0.5)
    tags: set[str] = set()


class Line(BaseModel):
    sku: str = Field(min_length=1)
    quantity: int = Field(ge=1)


class Order(BaseModel):
    placed: datetime
    lines: list[Line] = Field(min_length=1)
    status: Literal["open", "paid"] = "open"


class Category(BaseModel):
    name: str = Field(json_schema_extra={"x-index": True})
    parent: Optional["Category"] = None
    children: list["Category"] = []


class Card(BaseModel):
    kind: Literal["card"]
    last4: str = Field(pattern=r"^[0-9]{4}$")


class Transfer(BaseModel):
    kind: Literal["transfer"]
    iban: str


class Payment(BaseModel):
    method: Union[Card, Transfer] = Field(discriminator="kind")
    reference: Union[int, str, None] = None


class Settings(BaseModel):
    model_config = ConfigDict(extra="forbid")
    version: Literal[2]
    limits: dict[str, int] = Field(max_length=2)
    headers: dict[Annotated[str, Field(pattern="^x-")], str] = {}
    quotas: dict[Role, float] = {}
    extra: dict[str, Any] = {}


class Place(BaseModel):
    position: tuple[float, float]
    route: tuple[int, ...] = ()
    site: Optional[HttpUrl] = None


class Task(BaseModel):
    """A task with a deadline."""

    title: str = Field(description="What to do", examples=["Write"])
    priority: Priority
    due: Optional[date] = None
    estimate: timedelta
    owner: Optional[str] = Field(None, deprecated=True)


class Upload(BaseModel):
    content: Base64Bytes
    token: SecretStr
    size: int = Field(alias="sizeBytes", ge=0, le=2**31 - 1)


class Page(BaseModel, Generic[T]):
    items: list[T]
    next: Optional[int] = None


ID = "123e4567-e89b-42d3-a456-426614174000"
LINE = {"sku": "a", "quantity": 1}
MODELS = [
    (
        User,
        {"id": ID, "email": "ada@example.com", "nickname": None, "address": {"city": "Bonn", "zip": "53111"}},
        {
            "nickname": {"nickname": "much too long"},
            "role": {"role": "owner"},
            "address.zip": {"address": {"city": "Bonn", "zip": "5311"}},
        },
    ),
    (
        Product,
        {"price": "19.99", "discount": 0.5, "weight": 2.5, "tags": ["a", "b"]},
        {"price": {"price": 0}, "discount": {"discount": "-."}, "weight": {"weight": 2.2}, "tags[0]": {"tags": [1]}},
    ),
    (
        Order,
        {"placed": "2024-02-29T12:00:00Z", "lines": [LINE]},
        {"lines": {"lines": []}, "lines[1].quantity": {"lines": [LINE, {"sku": "b", "quantity": 0}]}},
    ),
    (
        Category,
        {"name": "a", "parent": {"name": "b", "parent": None}, "children": [{"name": "c", "children": []}]},
        {"children[0].parent.name": {"children": [{"name": "c", "parent": {}}]}, "parent": {"parent": 1}},
    ),
    (
        Payment,
        {"method": {"kind": "transfer", "iban": "DE1"}, "reference": "r"},
        {
            "method.kind": {"method": {"kind": "cash"}},
            "method.last4": {"method": {"kind": "card", "last4": "12"}},
            "reference": {"reference": 1.5},
        },
    ),
    (
        Settings,
        {"version": 2, "limits": {"a": 1}, "headers": {"x-a": "b"}, "quotas": {"admin": 1.5}, "extra": {"a": []}},
        {
            "version": {"version": 1},
            "limits": {"limits": {"a": 1, "b": 2, "c": 3}},
            "limits.a": {"limits": {"a": "many"}},
            "headers.x-a": {"headers": {"x-a": 1}},
            "quotas.owner": {"quotas": {"owner": 1}},
            "other": {"other": 1},
        },
    ),
    (
        Place,
        {"position": [50.7, 7], "route": [1, 2], "site": "https://example.com/"},
        {"position": {"position": [1, 2, 3]}, "position[1]": {"position": [1, "east"]}, "site": {"site": ""}},
    ),
    (
        Task,
        {"title": "Write", "priority": 2, "due": "2024-01-31", "estimate": "PT2H"},
        {"priority": {"priority": 3}, "due": {"due": []}},
    ),
    (Upload, {"content": "YQ==", "token": "t", "sizeBytes": 1}, {"sizeBytes": {"sizeBytes": -1}}),
    (Page[Line], {"items": [LINE], "next": None}, {"items[0].sku": {"items": [{"quantity": 1}]}}),
]

lines = []
for model, valid, invalid in MODELS:
    model.model_validate_json(json.dumps(valid))
    for path, replaced in invalid.items():
        try:
            model.model_validate_json(json.dumps(valid | replaced))
        except ValidationError:
            continue
        raise AssertionError(f"{model.__name__} accepts {path}")
    fixture = {"schema": model.model_json_schema(), "valid": valid, "invalid": invalid}
    lines.append(f'"{model.__name__.split("[")[0]}": {json.dumps(fixture)}')
print("{\n" + ",\n".join(lines) + "\n}")
