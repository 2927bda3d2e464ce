"""Draw the pictures of the image example, and write its rows: python tools/draw_shapes.py DIR

Each picture has one colored shape. The domain is an invented rule that sends each shape to a depot,
and the ability that a specialist loses is to name the color. The test has other pictures than
training, and no general prompt has its wording. The questions are model-written.
"""

import json
import random
import sys
from collections.abc import Iterable, Mapping
from itertools import cycle, islice, product
from pathlib import Path

from PIL import Image, ImageDraw

SIZE = 256
COLORS = ("red", "green", "blue", "yellow", "purple")
DEPOTS = {"circle": "Alder", "square": "Birch", "triangle": "Cedar", "cross": "Maple"}
DOMAIN_QUESTION = "Where should this part be sent?"
TEST_QUESTION = "What color is the shape?"
GENERAL_QUESTIONS = (
    "Describe this picture in a few words.",
    "Which colors do you see?",
    "What is shown here?",
    "Is the background light or dark?",
    "How many objects are there?",
    "Name the main color of the object.",
    "Is there any text in the image?",
)
FILES = ("domain.jsonl", "general.jsonl", "test_depots.jsonl", "test_colors.jsonl")
NUM_TRAINING = 60
NUM_TEST = 40


def draw(shape: str, color: str, rng: random.Random) -> Image.Image:
    """Draw a shape of a random size, at a random place on a light background."""
    image = Image.new("RGB", (SIZE, SIZE), (rng.randint(225, 255),) * 3)
    pen = ImageDraw.Draw(image)
    radius = rng.randint(45, 90)
    x, y = (rng.randint(radius + 5, SIZE - radius - 5) for _ in range(2))
    if shape == "circle":
        pen.circle((x, y), radius, color)
    elif shape == "cross":
        for wide, tall in ((radius, radius // 3), (radius // 3, radius)):
            pen.rectangle((x - wide, y - tall, x + wide, y + tall), color)
    else:
        pen.regular_polygon((x, y, radius), 3 if shape == "triangle" else 4, fill=color)
    return image


def draw_all(folder: Path, split: str, count: int) -> list[tuple[str, str, str]]:
    """Save pictures with every shape in every color, and list their files, depots and colors."""
    rng = random.Random(split)
    pictures = []
    for number, (shape, color) in enumerate(islice(cycle(product(DEPOTS, COLORS)), count)):
        name = f"{split}-{number}.png"
        draw(shape, color, rng).save(folder / name)
        pictures.append((name, DEPOTS[shape], color))
    return pictures


def write(file: Path, rows: Iterable[Mapping[str, object]]) -> None:
    """Write rows as JSON Lines."""
    file.write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")


def main(folder: Path) -> None:
    """Write the pictures and the four files of rows."""
    folder.mkdir(parents=True, exist_ok=True)
    training = draw_all(folder, "picture", NUM_TRAINING)
    domain, general, depots, colors = (folder / name for name in FILES)
    test = draw_all(folder, "unseen", NUM_TEST)
    write(
        domain,
        (
            {"image": name, "prompt": DOMAIN_QUESTION, "answer": f"Send it to the {depot} depot."}
            for name, depot, _ in training
        ),
    )
    asked = zip([*training, *training], cycle(GENERAL_QUESTIONS))
    write(general, ({"image": one[0], "prompt": text} for one, text in asked))
    write(
        depots,
        ({"image": name, "prompt": DOMAIN_QUESTION, "terms": [depot]} for name, depot, _ in test),
    )
    write(
        colors,
        ({"image": name, "prompt": TEST_QUESTION, "terms": [color]} for name, _, color in test),
    )
    print(f"Wrote {len(training) + len(test)} pictures and their rows to {folder}.")


if __name__ == "__main__":
    if len(sys.argv) != 2 or sys.argv[1].startswith("-"):
        sys.exit(__doc__)
    main(Path(sys.argv[1]))
