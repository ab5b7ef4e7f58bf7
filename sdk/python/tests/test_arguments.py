"""Arguments that would silently do something other than what the caller meant."""

import warnings
from collections.abc import AsyncIterator, Iterator

import pytest
from conftest import Node

import nodenomad as nn
from nodenomad import aio


@pytest.mark.parametrize("kind", [nn.Client, aio.Client])
def test_a_prefix_of_none_warns_that_it_selects_all_keys(node: Node, kind: type[nn.Client | aio.Client]) -> None:
    client = kind(nn.Context([node.address]))
    with pytest.warns(UserWarning, match="selects all keys") as warned:
        client.range(prefix=None)
    assert [warning.filename for warning in warned] == [__file__]
    with warnings.catch_warnings(action="error"):
        client.range()
        client.range(prefix=None, start="a")


def test_a_transaction_refuses_a_function_whose_body_would_not_run(node: Node, client: nn.Client) -> None:
    async def coroutine(txn: nn.Transaction) -> None:
        txn.put("k", "v")

    def generator(txn: nn.Transaction) -> Iterator[None]:
        txn.put("k", "v")
        yield

    async def async_generator(txn: nn.Transaction) -> AsyncIterator[None]:
        txn.put("k", "v")
        yield

    def wrapper(txn: nn.Transaction) -> object:
        txn.put("before", "v")
        return coroutine(txn)

    for function in [coroutine, generator, async_generator, wrapper]:
        with pytest.raises(TypeError, match="transaction"):
            client.transaction(function)
    assert not node.requests


def test_a_transaction_passes_on_any_exception_of_its_function(client: nn.Client) -> None:
    with pytest.raises(StopIteration):
        client.transaction(lambda txn: next(iter(txn.range(limit=0))))
