"""Checks a list of messages by their keys and values, so that tests survive a rewording."""

import re


def assert_messages(messages, *patterns):
    """Assert that there is one message per pattern, in order, and that each contains a match."""
    messages = list(messages)
    assert len(messages) == len(patterns), messages
    for message, pattern in zip(messages, patterns, strict=True):
        assert re.search(pattern, message), f"{pattern!r} does not match {message!r}"
