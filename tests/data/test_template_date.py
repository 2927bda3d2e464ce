"""A chat template's `strftime_now` gives the run's date."""

import datetime

import pytest
from transformers.utils.chat_template_utils import render_jinja_template

from megadistill.data.tokens.template_date import on_date

DAY = datetime.date(2024, 3, 5)


def rendered(template, **variables):
    chats = [[{"role": "user", "content": "?"}]]
    return render_jinja_template(chats, chat_template=template, **variables)[0][0]


@pytest.mark.parametrize("form", ["%d %b %Y", "%Y-%m-%d", "%A, %B %-d", "%H:%M", "5%% %%d %e", ""])
def test_the_date_is_formatted_as_in_python(form):
    template = "{% macro today() %}[{{ strftime_now(form) }}]{% endmacro %}{{ today() }}"
    assert rendered(on_date(template, DAY), form=form) == f"[{DAY.strftime(form)}]"


@pytest.mark.parametrize("start", ["", "\n", "  ", "  {% if true %}\nx{% endif %}", "\n{{- 1 }}"])
def test_the_rest_of_the_template_renders_as_before(start):
    template = start + "{{ strftime_now is defined }}"
    assert rendered(on_date(template, DAY)) == rendered(template)
