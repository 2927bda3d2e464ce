"""Run the `megadistill` command as `python -m megadistill`."""

from megadistill.cli import main

if __name__ == "__main__":
    main()
