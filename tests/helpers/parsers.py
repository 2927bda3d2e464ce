"""Awkward texts, and independent parsers that tell what a reader of our output would see."""

from html.parser import HTMLParser

from markdown_it import MarkdownIt

AWKWARD = [
    *("x|y", "x\\|y", "<img src=x>", "<!-- c", "**b**", "_i_", "`c`", "~~s~~", "$x^$", "&lt;"),
    *("[l](u)", "![l](u)", "[bold]b[/]", ":smile:", "\\input{f}", "50% & #1", "=SUM(1,2)", "@a"),
    *("-1+2", "end\\", "http://h.test/_a_", '"q", r', "#0072b2", "1. one", "# h #", "---", "[x] y"),
]


class Page(HTMLParser):
    """The tags of an HTML document, and the text of each element in the order in which they end."""

    def __init__(self, text):
        super().__init__()
        self.tags = set()
        self._texts = []
        self._open = []
        self.feed(text)

    def handle_starttag(self, tag, attrs):
        self.tags.add(tag)
        self._open.append((tag, []))

    def handle_data(self, data):
        for _, parts in self._open:
            parts.append(data)

    def handle_endtag(self, tag):
        while self._open:
            name, parts = self._open.pop()
            if name == tag:
                self._texts.append((tag, "".join(parts)))
                return

    def texts(self, *tags):
        return [text for tag, text in self._texts if tag in tags]


_MARKDOWN = MarkdownIt("commonmark").enable(["table", "strikethrough"])


def rendered(markdown):
    return Page(_MARKDOWN.render(markdown))
