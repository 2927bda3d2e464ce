"""Run the `megadistill` command as `python -m megadistill`."""

from collections.abc import Sequence

from megadistill.common.utils.own_process import run_alone


def main(argv: Sequence[str] | None = None) -> None:
    """Run the command line."""
    # Imported this late because `run_alone` must register its exit handler before any library.
    from megadistill.commands.cli import main as run_command  # noqa: PLC0415

    run_command(argv)


if __name__ == "__main__":
    run_alone(main)
