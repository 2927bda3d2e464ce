"""Rich output that shows users' text as it is: no markup, emoji codes or escape sequences."""

from typing import Any

from rich.console import Console
from rich.text import Text

from megadistill.common.utils.escaping import terminal_text


class _PlainConsole(Console):
    """A console that makes the control characters of strings and table cells visible."""

    def render_str(self, text: str, **options: Any) -> Text:
        return super().render_str(terminal_text(text), **options)


def plain_console(**options: Any) -> Console:
    """Create a console that prints strings literally. `options` are those of Rich's `Console`."""
    return _PlainConsole(markup=False, emoji=False, **options)


def plain_text(text: str, style: str = "") -> Text:
    """Create styled text. Unlike `Text`, this makes escape sequences visible."""
    return Text(terminal_text(text), style=style)
