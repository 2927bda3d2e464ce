"""Renders the refinement diagnostics as a text table, a plot and an HTML page."""

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from megadistill.common.utils.escaping import html_text, single_line
from megadistill.evaluate.report.plots import Histogram, save_png

Values = Mapping[str, Any]  # Contents of refinement.json
MAX_CHARACTERS = 1500
OVERLAPS = {
    "containment_1": "share of a changed answer's words that are in the original",
    "containment_4": "share of its runs of four words that are in the original",
    "copy_rate": "share of it that is the longest copied passage",
}
LEGEND = (
    "Pairs are original -> refined, and brackets hold a 95% interval of the difference. "
    "refinement.json has further statistics."
)
STYLE = (
    "body{font-family:sans-serif}table{border-collapse:collapse}img{max-width:100%}"
    "td,th{padding:.2em .6em;border:1px solid #ccc;text-align:left;vertical-align:top}"
)


def write_report(directory: Path, values: Values) -> None:
    """Write `refinement.txt`, `refinement.png` and `refinement.html` to `directory`."""
    rows = table_rows(values)
    width = max(len(name) for name, _ in rows)
    text = "".join(f"{single_line(name):<{width}}  {value}\n" for name, value in rows)
    (directory / "refinement.txt").write_text(f"{text}\n{LEGEND}\n", encoding="utf-8")
    draw(directory / "refinement.png", values)
    (directory / "refinement.html").write_text(to_page(values, rows), encoding="utf-8")


def table_rows(values: Values) -> list[tuple[str, str]]:
    """Return a (label, formatted value) pair for each of the main metrics."""
    embedding, nll, length = values["embedding"], values["base_nll"], values["length"]
    rows = [
        ("answers measured", f"{values['records']}, {values['changed']} of them changed"),
        ("loss of the base model, in nats per token (lower is easier to learn)", _paired(nll)),
        ("distance from the base model's own answers (MMD² of embeddings)", _distances(embedding)),
        ("change in meaning (1 - cosine similarity)", _number(embedding["divergence"])),
        ("the same for changed answers only", _number(embedding["divergence_of_changed"])),
        *((OVERLAPS[name], _number(values["overlap"][name])) for name in OVERLAPS),
        ("length in tokens, as a multiple of the original's", _number(length["mean_ratio"])),
        *((f"{name} per 100 tokens", _paired(data)) for name, data in values["style"].items()),
    ]
    pairs = values["judges"].get("agreement", [])
    return rows + [(f"judges {' and '.join(pair['judges'])}", _agreement(pair)) for pair in pairs]


def _number(value: float | None) -> str:
    return "-" if value is None else f"{value:.4f}"


def _distances(embedding: Values) -> str:
    return f"{_number(embedding.get('mmd2_raw'))} -> {_number(embedding.get('mmd2_refined'))}"


def _paired(data: Values) -> str:
    if "before" not in data:
        return "-"
    text = f"{data['before']:.3f} -> {data['after']:.3f}, difference {data['difference']:+.3f}"
    if "p" in data:
        text += f" [{data['low']:+.3f}, {data['high']:+.3f}], p = {data['p']:.3g}"
    return text


def _agreement(pair: Values) -> str:
    return (
        f"{pair['candidates']} candidates, scores differ on average by "
        f"{pair['mean_absolute_difference']:.3f}, correlation {_number(pair['correlation'])}, "
        f"agreement on accepting (Cohen's kappa: 0 is chance, 1 is full) {_number(pair['kappa'])}"
    )


def draw(file: Path, values: Values) -> None:
    """Plot histograms of similarity, length, NLL and judge scores in one figure."""
    series: dict[str, Mapping[str, Sequence[float]]] = {
        "cosine similarity of rewrites": {"rewrites": values["similarity"]},
        "length in tokens": _raw_and_refined(values["length"]["values"], "tokens"),
        "NLL per token under the base model": _raw_and_refined(values["base_nll"]["values"], "nll"),
        "judge scores": values["judges"].get("scores", {}),
    }
    save_png(file, [Histogram(title=title, series=data) for title, data in series.items()])


def _raw_and_refined(
    data: Mapping[str, Sequence[float]], metric: str
) -> dict[str, Sequence[float]]:
    return {"raw": data[f"raw_{metric}"], "refined": data[f"refined_{metric}"]}


def to_page(values: Values, rows: Sequence[tuple[str, str]]) -> str:
    """Render the HTML report, which links to `refinement.png` in the same directory."""
    blocks = "".join(
        f"<h2>{title}</h2>\n" + "".join(_example(data) for data in values["examples"][kind])
        for kind, title in (
            ("worst", "Rewrites least similar to the original answer"),
            ("best", "Rewrites most similar to the original answer"),
        )
    )
    return (
        f'<!doctype html><meta charset="utf-8"><style>{STYLE}</style>\n<h1>Refinement</h1>\n'
        f"<table>{''.join(_row('td', row) for row in rows)}</table>\n"
        f"<p>{html_text(LEGEND)}</p>\n"
        '<img src="refinement.png" alt="similarities, lengths, NLL and scores">\n'
        f"{blocks}"
    )


def _example(data: Values) -> str:
    texts = {name: _shortened(data[name]) for name in ("original", "rewrite", "refined")}
    return (
        f"<details><summary>{html_text(_shortened(data['question']))} "
        f"(similarity {data['similarity']:.3f}, {html_text(data['decision'])})</summary>\n"
        f"<table>{_row('th', texts)}{_row('td', texts.values())}</table></details>\n"
    )


def _row(tag: str, cells: Iterable[str]) -> str:
    return "<tr>" + "".join(f"<{tag}>{html_text(cell)}</{tag}>" for cell in cells) + "</tr>\n"


def _shortened(text: str) -> str:
    return text if len(text) <= MAX_CHARACTERS else f"{text[:MAX_CHARACTERS]} ..."
