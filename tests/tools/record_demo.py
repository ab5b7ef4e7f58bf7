"""Records `nomad demo --top` in tmux, and writes the screens as an animated SVG image for the README.

Each step waits for a text on the screen, so the script fails if the program no longer behaves as shown. The image
plays at a fixed frame rate, and omits most frames of each wait.
"""

import argparse
import html
import os
import re
import subprocess
import tempfile
import time
from dataclasses import dataclass, replace
from pathlib import Path

COLUMNS = 80
LINES = 24
CELL_WIDTH = 9
CELL_HEIGHT = 18
BASELINE = 14
FRAME_SECONDS = 0.5
TIMEOUT_SECONDS = 120
FOREGROUND = "#d4d4d4"
BACKGROUND = "#181818"
PALETTE = (
    *("#000000", "#f14c4c", "#0dbc79", "#e5c510", "#3b8eea", "#bc3fbc", "#11a8cd", "#e5e5e5"),
    *("#808080", "#f97070", "#23d18b", "#f5f543", "#6cabf0", "#d670d6", "#29b8db", "#ffffff"),
)
BOLD, DIM, UNDERLINE, REVERSE = 1, 2, 4, 7
QUERY = "SELECT product, sum(total) FROM '/orders/' GROUP BY product"


@dataclass(frozen=True)
class Step:
    caption: str
    keys: str
    # A regular expression that the screen matches once the keys have taken effect.
    until: str
    # How many frames the result stays in the image.
    frames: int = 4
    # How many frames show the way to that result, at most.
    transitions: int = 1


STEPS = [
    Step("nomad demo --top", "", r"(?s)last [2-9]\ds.*hottest: s2"),
    Step("7 shows the shards on their nodes, and selects the hottest", "7", r"s2: /orders/", 6),
    Step("a adds a node", "a", r"4 of 4 nodes up"),
    Step("2 shows the keys as a ring, with a color for each node", "2H", r"s2: /orders/", 6),
    Step("m moves the shard", "m", r"Move s2 to which node"),
    Step("Enter shows the plan and its command", "\r", r"until you press y", 7),
    Step("The shard serves requests while it moves", "y", r"move s2", 1),
    Step("The shard serves requests while it moves", "", r"replicas .* n4 \(n[1-3]\)", 4, 8),
    Step("4 lists the moves", "4", r"move s2 n\d→n4.*done"),
    Step("u undoes the move", "u", r"until you press y"),
    Step("u undoes the move", "y", r"move s2 n\d→n4.*undone"),
    Step("8 shows the load of each key range over time", "8", r"busiest leader", 7),
    Step("9 browses the keys", "9", r"orders/"),
    Step("/ goes to a key", "//orders/0001\r", r"quantity", 6),
    Step("K kills a node", "5K", r"until you press y"),
    Step("The other replicas take over", "y7", r"3 of 4 nodes up", 6),
    Step("R restarts the node", "5R", r"4 of 4 nodes up"),
    Step(": runs any command or query", f":{QUERY}\r", r"5 rows", 10),
]


@dataclass(frozen=True)
class Style:
    foreground: str | None = None
    background: str | None = None
    attributes: frozenset[int] = frozenset()


Line = tuple[tuple[Style, str], ...]


def color(index: int) -> str:
    """Returns one of the 256 terminal colors."""
    if index < 16:
        return PALETTE[index]
    if index >= 232:
        return "#" + bytes([8 + 10 * (index - 232)] * 3).hex()
    return "#" + bytes((0, 95, 135, 175, 215, 255)[(index - 16) // unit % 6] for unit in (36, 6, 1)).hex()


def apply_codes(style: Style, parameters: str) -> Style:
    """Applies the parameters of an SGR escape sequence."""
    codes = (int(code or 0) for code in parameters.split(";"))
    for code in codes:
        group, digit = divmod(code, 10)
        if code == 0:
            style = Style()
        elif group == 0:
            style = replace(style, attributes=style.attributes | {code})
        elif group == 2:
            style = replace(style, attributes=style.attributes - ({BOLD, DIM} if digit == DIM else {digit}))
        elif group in (3, 4, 9, 10):
            value = None
            if digit == 8:
                value = color(next(codes)) if next(codes) == 5 else "#" + bytes(next(codes) for _ in "rgb").hex()
            elif digit < 8:
                value = color(digit + (8 if group >= 9 else 0))
            style = replace(style, foreground=value) if group in (3, 9) else replace(style, background=value)
    return style


def parse(screen: str) -> list[Line]:
    """Divides the output of `tmux capture-pane -e` into runs of one style."""
    style = Style()
    lines = []
    for line in screen.splitlines():
        runs = []
        for index, part in enumerate(re.split(r"\x1b\[([\d;]*)m", line)):
            if index % 2:
                style = apply_codes(style, part)
            elif part:
                runs.append((style, part))
        lines.append(tuple(runs))
    return lines


def draw_line(line: Line) -> str:
    shapes = []
    left = 0
    for style, text in line:
        ink = style.foreground or FOREGROUND
        paper = style.background or BACKGROUND
        if REVERSE in style.attributes:
            ink, paper = paper, ink
        if paper != BACKGROUND:
            outline = f"M{left} -{BASELINE}h{len(text) * CELL_WIDTH}v{CELL_HEIGHT}H{left}"
            shapes.append(f'<path d="{outline}" fill="{paper}"/>')
        options = f' fill="{ink}"' if ink != FOREGROUND else ""
        if style.attributes:
            options += ' class="' + " ".join(f"a{code}" for code in sorted(style.attributes)) + '"'
        # Symbols can come from a font with another width, so they are positioned apart from the words.
        for part in re.finditer(r"[!-~]+(?: [!-~]+)*|[\u2800-\u28ff]+|(\S)\1*", text):
            position = f'x="{left + part.start() * CELL_WIDTH}" textLength="{len(part[0]) * CELL_WIDTH}"'
            shapes.append(f"<text {position}{options}>{html.escape(part[0])}</text>")
        left += len(text) * CELL_WIDTH
    return "".join(shapes)


def animate(frames: list[list[Line]]) -> str:
    """Places the frames in a row, and scrolls through them. Each distinct line and frame is stored once."""
    width = (COLUMNS + 2) * CELL_WIDTH
    height = (len(frames[0]) + 1) * CELL_HEIGHT
    groups: dict[str, int] = {}

    def use(content: str, position: str) -> str:
        return f'<use href="#g{groups.setdefault(content, len(groups))}" {position}/>' if content else ""

    film = []
    for index, frame in enumerate(frames):
        lines = (use(draw_line(line), f'y="{row * CELL_HEIGHT}"') for row, line in enumerate(frame))
        film.append(use("".join(lines), f'x="{index * width + CELL_WIDTH}" y="{CELL_HEIGHT // 2 + BASELINE}"'))
    definitions = "\n".join(f'<g id="g{number}">{content}</g>' for content, number in groups.items())
    return f"""<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}">
<style>
text {{ font: 15px "DejaVu Sans Mono", Menlo, Consolas, monospace }}
.a{BOLD} {{ font-weight: bold }} .a{DIM} {{ opacity: .6 }} .a{UNDERLINE} {{ text-decoration: underline }}
#film {{ animation: play {len(frames) * FRAME_SECONDS}s steps({len(frames)}) infinite }}
@keyframes play {{ to {{ transform: translateX(-{len(frames) * width}px) }} }}
</style>
<defs>{definitions}</defs>
<rect width="{width}" height="{height}" rx="6" fill="{BACKGROUND}"/>
<g id="film" fill="{FOREGROUND}">{"".join(film)}</g>
</svg>
"""


def tmux(home: str, *arguments: str) -> str:
    """Runs a command on a private tmux server, which has none of the user's settings."""
    environment = {"PATH": os.environ["PATH"], "HOME": home, "TMPDIR": tempfile.gettempdir(), "LC_ALL": "C.UTF-8"}
    command = ["tmux", "-S", f"{home}/tmux", "-f", os.devnull, *arguments]
    return subprocess.check_output(command, env=environment, encoding="utf-8")


def record(home: str, step: Step) -> list[list[Line]]:
    if step.keys:
        tmux(home, "send-keys", "-l", step.keys)
    caption: Line = ((Style(background="#303030", attributes=frozenset({BOLD})), step.caption.center(COLUMNS)),)
    deadline = time.monotonic() + TIMEOUT_SECONDS
    frames: list[list[Line]] = []
    while True:
        time.sleep(FRAME_SECONDS)
        screen = parse(tmux(home, "capture-pane", "-e", "-N", "-p"))
        text = "\n".join("".join(part for _, part in line) for line in screen)
        frame = [*screen, (), caption]
        if re.search(step.until, text):
            return frames[:: len(frames) // step.transitions + 1] + [frame] * step.frames
        if time.monotonic() > deadline:
            raise SystemExit(f"{step.until!r} did not appear on the screen:\n{text}")
        if frame not in frames[-1:]:
            frames.append(frame)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("nomad", type=Path, help="the executable")
    parser.add_argument("output", type=Path, help="the SVG file to write")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as home:
        size = ("-x", str(COLUMNS), "-y", str(LINES))
        demo = ("new-session", "-d", *size, str(options.nomad.resolve()), "demo", "--top")
        tmux(home, "set", "-g", "remain-on-exit", "on", ";", *demo)
        try:
            # The image starts with the monitor, without the messages that precede it.
            record(home, STEPS[0])
            frames = [frame for step in STEPS for frame in record(home, step)]
        finally:
            tmux(home, "kill-server")
    options.output.write_text(animate(frames), encoding="utf-8")


if __name__ == "__main__":
    main()
