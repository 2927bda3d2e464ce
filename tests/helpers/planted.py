"""Files that stand for a user's own, in tests of what megadistill deletes."""


def plant(directory, *names):
    for name in names:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(f"my {name}")


def assert_planted(directory, *names):
    assert [(directory / name).read_text() for name in names] == [f"my {name}" for name in names]
