"""Tests Django Channels with both layers of channels_redis. Two chat servers on different nodes share a room."""

import asyncio

import django
from django.conf import settings

from gateways import GATEWAYS, begin, should_stop, url

BACKENDS = {"queues": "channels_redis.core.RedisChannelLayer", "pubsub": "channels_redis.pubsub.RedisPubSubChannelLayer"}
# A layer waits for a message for five seconds at a time, which is also redis-py's default timeout.
settings.configure(
    CHANNEL_LAYERS={
        f"{kind}{server}": {"BACKEND": backend, "CONFIG": {"hosts": [{"address": url(gateway, 7), "socket_timeout": 40}]}}
        for kind, backend in BACKENDS.items()
        for server, gateway in enumerate([GATEWAYS[0], GATEWAYS[-1]])
    }
)
django.setup()

from asgiref.testing import ApplicationCommunicator  # noqa: E402
from channels.generic.websocket import AsyncWebsocketConsumer  # noqa: E402
from channels.layers import get_channel_layer  # noqa: E402

TIMEOUT = 40


class Chat(AsyncWebsocketConsumer):
    async def connect(self):
        await self.channel_layer.group_add("room", self.channel_name)
        await self.accept()

    async def disconnect(self, code):
        await self.channel_layer.group_discard("room", self.channel_name)

    async def receive(self, text_data=None, bytes_data=None):
        await self.channel_layer.group_send("room", {"type": "chat.message", "text": text_data})

    async def chat_message(self, event):
        await self.send(event["text"])


async def join(layer):
    """Connects a WebSocket client to the server that uses this layer."""
    server = type("Server", (Chat,), {"channel_layer_alias": layer})
    client = ApplicationCommunicator(server.as_asgi(), {"type": "websocket", "path": "/"})
    await client.send_input({"type": "websocket.connect"})
    assert (await client.receive_output(TIMEOUT))["type"] == "websocket.accept"
    return client


async def main():
    rooms = [[await join(f"{kind}{server}") for server in (0, 1, 1)] for kind in BACKENDS]
    begin()
    messages = 0
    while not should_stop():
        for clients in rooms:
            messages += 1
            await clients[messages % 3].send_input({"type": "websocket.receive", "text": str(messages)})
            received = [(await client.receive_output(TIMEOUT))["text"] for client in clients]
            assert received == [str(messages)] * 3, f"message {messages} arrived as {received}"
        # A named channel, as background workers use it.
        await get_channel_layer("queues0").send("thumbnails", {"type": "resize", "number": messages})
        task = await asyncio.wait_for(get_channel_layer("queues1").receive("thumbnails"), TIMEOUT)
        assert task["number"] == messages
    for client in sum(rooms, []):
        assert await client.receive_nothing(), "a message arrived twice"
        await client.send_input({"type": "websocket.disconnect", "code": 1000})
        await client.wait(TIMEOUT)
    # This runs KEYS in a script.
    for layer in settings.CHANNEL_LAYERS:
        await get_channel_layer(layer).flush()
    print(f"{messages} messages")


asyncio.run(main())
