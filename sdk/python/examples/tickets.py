"""A FastAPI service that sells the seats of shows. Any number of instances can run, and no show is oversold.

    NODENOMAD_CONTEXT=app.toml uvicorn tickets:app      # serves requests
    nomad up --temporary -- python tickets.py           # checks the service against a temporary cluster

It needs the packages `fastapi`, `httpx` and `uvicorn`.
"""

import asyncio
import contextlib
import uuid
from collections.abc import AsyncIterator

import httpx
from fastapi import FastAPI, HTTPException

import nodenomad
from nodenomad import aio

SEATS = 3
REQUESTS_PER_MINUTE = 2


@contextlib.asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    # The registered key disappears with this instance, even after a crash.
    async with aio.connect() as app.state.db, app.state.db.register(f"instances/{uuid.uuid4()}", "tickets"):
        yield


app = FastAPI(lifespan=lifespan)


@app.post("/shows/{show}/tickets")
async def buy(show: str, buyer: str) -> int:
    db: aio.Client = app.state.db
    if (await db.incr(f"requests/{buyer}", ttl=60)).value > REQUESTS_PER_MINUTE:
        raise HTTPException(429, "too many requests")
    async with db.lock(f"shows/{show}") as lock:  # first come, first served
        seat = await db.count(prefix=f"tickets/{show}/") + 1
        if seat > SEATS:
            raise HTTPException(409, "sold out")
        # The condition refuses the write if this instance has lost the lock while it was frozen.
        if not await db.txn(conditions=lock.condition, then=[nodenomad.Put(f"tickets/{show}/{seat}", buyer)]):
            raise HTTPException(503, "try again")
    await db.publish(f"sales/{show}", buyer)
    return seat


@app.get("/shows/{show}/tickets")
async def seats(show: str) -> list[str | None]:
    db: aio.Client = app.state.db
    rows = await db.get_many(f"tickets/{show}/{seat}" for seat in range(1, SEATS + 1))
    return [row.value.decode() if row else None for row in rows]


async def check() -> None:
    """Five buyers compete for three seats."""
    buyers = ["ann", "bob", "cy", "di", "ed"]
    http = httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://tickets")
    async with lifespan(app), http, app.state.db.subscribe(patterns="sales/*") as sales:
        responses = await asyncio.gather(*(http.post(f"/shows/jazz/tickets?buyer={buyer}") for buyer in buyers))
        assert sorted(response.status_code for response in responses) == [200, 200, 200, 409, 409], responses
        sold = {each.json(): buyer for buyer, each in zip(buyers, responses, strict=True) if each.is_success}
        assert (await http.get("/shows/jazz/tickets")).json() == [sold[1], sold[2], sold[3]]
        assert {(await anext(sales)).data.decode() for _ in sold} == set(sold.values())
        assert [(await http.post("/shows/jazz/tickets?buyer=ann")).status_code for _ in range(2)] == [409, 429]
    print("sold:", sold)


if __name__ == "__main__":
    asyncio.run(check())
