"""Run the `megadistill` command as `python -m megadistill`."""

from megadistill.common.utils.own_process import run_alone


def main() -> None:
    """Run the command line as all that this process does."""
    run_alone(_run_command)


def _run_command() -> None:
    # Imported this late because `run_alone` must register its exit handler before any library.
    from megadistill.commands.cli import main as run_command  # noqa: PLC0415

    run_command(None)


if __name__ == "__main__":
    main()
