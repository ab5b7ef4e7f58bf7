"""Context files are validated before any connection is made."""

from pathlib import Path

import pytest

import nodenomad as nn


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('endpoints = ["127.0.0.1:7300"]', "nomad context export --sdk"),
        ('gateways = ["127.0.0.1:7300"]', "has no token"),
        ('gateways = ["db.example:7300"]\ntoken = "t"', "requires TLS"),
        ('gateways = ["127.0.0.1.example:7300"]\ntoken = "t"', "requires TLS"),
        ('gateways = ["http://localhost:7300"]\ntoken = "t"', "HOST:PORT"),
        ('gateways = "localhost:7300"', "must be a list"),
        ("gateways = [", "cannot read"),
    ],
)
def test_unusable_contexts_are_rejected(tmp_path: Path, text: str, message: str) -> None:
    (tmp_path / "c.toml").write_text(text)
    with pytest.raises(nn.ContextError, match=message):
        nn.Context.load(tmp_path / "c.toml")


@pytest.mark.parametrize(
    ("text", "encrypted"),
    [
        ('gateways = ["[::1]:7300"]\ntoken = "secret"', False),
        ('gateways = ["localhost:7300"]\ninsecure = true', False),
        ('gateways = ["db.example:7300"]\ntoken = "secret"\ntls = true', True),
        ('gateways = ["db.example:7300"]\ntoken = "secret"\ngateway-ca = "PEM"', True),
    ],
)
def test_usable_contexts_load_and_hide_their_token(tmp_path: Path, text: str, encrypted: bool) -> None:
    (tmp_path / "c.toml").write_text(text)
    context = nn.Context.load(tmp_path / "c.toml")
    assert context.encrypted == encrypted
    assert "secret" not in repr(context)


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("mark", ["", "\ufeff"])
def test_a_context_is_utf_8_with_any_line_end(tmp_path: Path, mark: str, newline: str) -> None:
    text = f'{mark}name = "ø"\ngateways = ["db:1"]\ntoken = "t"\ngateway-ca = """\nP\nEM"""\n'
    (tmp_path / "c.toml").write_bytes(text.replace("\n", newline).encode())
    assert nn.Context.load(tmp_path / "c.toml") == nn.Context(("db:1",), "t", "P\nEM")
    (tmp_path / "c.toml").write_bytes(text.encode("utf-16"))
    with pytest.raises(nn.ContextError, match="utf-8"):
        nn.Context.load(tmp_path / "c.toml")
