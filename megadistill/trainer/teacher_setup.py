"""Connects to served teachers, prepares the alignment for other tokenizers, and checks both."""

from collections.abc import Iterator, Mapping

import numpy as np
from transformers import PreTrainedTokenizerBase

from megadistill.algorithms.peers import shared_errors
from megadistill.config import ConfigError, RunConfig
from megadistill.config.schema import ChecksConfig
from megadistill.data.tokens.alignment import Aligner
from megadistill.data.tokens.teacher_view import TeacherViews
from megadistill.data.tokens.token_bytes import TokenBytes
from megadistill.inference.rollout.pool.connection import EngineError
from megadistill.inference.rollout.teachers.client import ServedTeacher, TeacherServers
from megadistill.inference.rollout.teachers.endpoint import TeacherEndpoint
from megadistill.inference.rollout.teachers.limits import teacher_context
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.final_errors import CheckError, UnreachableError
from megadistill.models.embedding_rows import num_shared_ids, vocabulary_size
from megadistill.trainer.teachers import Teachers
from megadistill.types import Replica

NUM_CHECK_TEXTS = 32
CHECK_TOKENS = 8
"""The number of texts that an endpoint tokenizes, and the vocabulary entries in each."""


def open_teachers(
    config: RunConfig,
    tokenizer: PreTrainedTokenizerBase,
    views: TeacherViews,
    run: RunDir,
    replica: Replica,
) -> Teachers:
    """Build the aligners, and connect a replica's leader to the served teachers.

    Must be called on all ranks.
    """
    own = [name for name, teacher in config.teachers.items() if teacher.tokenizer == "own"]
    contexts = {name: teacher_context(config, name) for name in own}
    served: dict[str, ServedTeacher | None] = {}
    with shared_errors(replica):
        aligners = {name: _aligner(config, name, tokenizer, views) for name in own}
        for name, teacher in config.teachers.items():
            if teacher.is_served:
                served[name] = None
            if teacher.serve is not None and replica.is_leader:
                servers = TeacherServers.connect(run, config, name, replica.index)
                served[name] = ServedTeacher(servers)
            elif teacher.endpoint is not None and replica.is_leader:
                endpoint = TeacherEndpoint.of_replica(config, name, replica.count)
                served[name] = ServedTeacher(endpoint)
                if replica.index == 0:
                    check_endpoint(endpoint, views.tokenizers.get(name, tokenizer))
                contexts[name] = _endpoint_context(config, name, endpoint)
    return Teachers(
        served=served,
        aligners=aligners,
        contexts=replica.share(contexts),
        num_ids=num_shared_ids(config),
    )


def _aligner(
    config: RunConfig, name: str, tokenizer: PreTrainedTokenizerBase, views: TeacherViews
) -> Aligner:
    try:
        student = TokenBytes(tokenizer, num_shared_ids(config))
        teacher = TokenBytes(views.tokenizers[name], vocabulary_size(config.teachers[name]))
    except ValueError as error:
        raise ConfigError(f"teachers.{name}.tokenizer: found own, but {error}") from None
    return Aligner(student, teacher)


def check_endpoint(endpoint: TeacherEndpoint, tokenizer: PreTrainedTokenizerBase) -> None:
    """Raise `ConfigError` unless the server tokenizes as the teacher's local tokenizer does.

    Otherwise it would score other tokens than those that are meant, without any error.
    """
    try:
        endpoint.max_model_len()  # A wrong model name gets its own message.
    except EngineError as error:  # At startup, the cause is usually a wrong URL.
        raise UnreachableError(str(error)) from None
    texts = list(_check_texts(tokenizer))
    for text, found in zip(texts, endpoint.tokenize(texts), strict=True):
        if found != (expected := tokenizer.encode(text, add_special_tokens=False)[1:]):
            raise ConfigError(
                f"{endpoint.name}: the server has another tokenizer than the teacher's `path`. It "
                f"reads {text!r} as {found}, expected {expected}. Set `path` to the model that it "
                "serves, and `tokenizer: own` if that model's tokenizer is not the student's."
            )


def _check_texts(tokenizer: PreTrainedTokenizerBase) -> Iterator[str]:
    """Yield short texts that cover the end token, the turn markers and the range of the IDs."""
    chat = [{"role": "user", "content": "a"}]
    prompt = tokenizer.apply_chat_template(chat, tokenize=False, add_generation_prompt=True)
    markers = [token for token in tokenizer.get_added_vocab() if token in str(prompt)]
    yield " ".join(["a", str(tokenizer.eos_token), *markers])
    ids = np.linspace(0, tokenizer.vocab_size - 1, NUM_CHECK_TEXTS * CHECK_TOKENS).astype(int)
    for row in ids.reshape(NUM_CHECK_TEXTS, -1):
        yield f"a a {tokenizer.decode(row.tolist(), skip_special_tokens=True)}"


def _endpoint_context(config: RunConfig, name: str, endpoint: TeacherEndpoint) -> int:
    """Return the longest sequence that an endpoint can score, which must cover the run's."""
    length = endpoint.max_model_len()
    if length is not None and length <= config.context:
        raise ConfigError(
            f"{endpoint.name}: the server's context is {length} tokens, expected at least "
            f"{config.context + 1} (data.max_prompt_tokens + rollout.max_tokens + 1)"
        )
    return teacher_context(config, name) if length is None else length - 1


def check_alignment(metrics: Mapping[str, float], limits: ChecksConfig) -> None:
    """Raise `CheckError` if a teacher with its own tokenizer scored too little of a batch."""
    for key, value in metrics.items():
        branch, _, quantity = key.partition("/")
        is_aligned = quantity.removeprefix("fixed/") == "aligned_fraction"
        if is_aligned and value < limits.min_aligned_fraction:
            raise CheckError(
                f"checks.min_aligned_fraction: the teacher of branch {branch!r} could score "
                f"{value:.0%} of the student's tokens, expected at least "
                f"{limits.min_aligned_fraction:.0%}. The two tokenizers cut this text too "
                "differently, or the responses exceed the teacher's context. Use another teacher, "
                "or lower this limit."
            )
