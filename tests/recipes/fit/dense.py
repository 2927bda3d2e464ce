"""The fit's method, written out densely in float64 with transformers' whole models.

It shares no code with the product: there are no blocks, chunks, packed rows or sums. For every
layer it runs the models from the start, and solves the stacked rows with `lstsq`.
"""

import copy

import torch
from transformers import AutoModelForCausalLM

CONTEXT = (90, 91, 92)
"""The tokens that only the student reads."""
PROJECTIONS = {
    "self_attn": (("q_proj", "k_proj", "v_proj"), "o_proj"),
    "mlp": (("gate_proj", "up_proj"), "down_proj"),
}


def token_weights(rows, first_token_weight):
    """Return `[rows, tokens]` weights that sum to 1. Equal prefixes of rows count once."""
    deciding = {row.token_ids[: row.prompt_length] for row in rows}
    weights = torch.zeros(len(rows), max(len(row.token_ids) for row in rows), dtype=torch.float64)
    seen = set()
    for number, row in enumerate(rows):
        for position in range(len(row.token_ids)):
            prefix = row.token_ids[: position + 1]
            if prefix not in seen and prefix[-1] not in CONTEXT:
                weights[number, position] = first_token_weight if prefix in deciding else 1.0
            seen.add(prefix)
    return weights / weights.sum()


def record(model, rows, only_student=()):
    """Run a model, and return a dictionary of its modules' inputs and one of their outputs.

    The model does not read the tokens `only_student`, whose places in the results are arbitrary.
    """
    longest = max(len(row.token_ids) for row in rows)
    padded = torch.tensor([[*r.token_ids, *[9] * (longest - len(r.token_ids))] for r in rows])
    order = torch.isin(padded, torch.tensor(only_student)).int().argsort(stable=True)
    inputs, outputs = {}, {}

    def in_place(value):
        if not torch.is_tensor(value) or value.dim() != 3 or value.shape[:2] != padded.shape:
            return None
        return value.take_along_dim(order.argsort()[..., None], 1)

    def hook(name):
        def store(module, args, output):
            inputs[name] = in_place(args[0]) if args else None
            outputs[name] = in_place(output)

        return store

    handles = [module.register_forward_hook(hook(name)) for name, module in model.named_modules()]
    model(input_ids=padded.gather(1, order))
    for handle in handles:
        handle.remove()
    return inputs, outputs


def fit_embeddings(fitted, teachers, models, prior_count):
    """Solve the embeddings from one equation per distinct prefix, and a weak one for every row."""
    prefixes = [
        {row.token_ids[: end + 1] for row in t.rows for end in range(len(row.token_ids))}
        for t in teachers
    ]
    tokens = [[p[-1] for p in of_teacher if p[-1] not in CONTEXT] for of_teacher in prefixes]
    prior = prior_count / max(map(len, tokens))
    table = fitted.get_input_embeddings().weight
    inputs, targets = [], []
    for teacher, model, read in zip(teachers, models, tokens, strict=True):
        for ids, weight in ((read, 1 / len(read)), (list(range(len(table))), prior)):
            root = (teacher.weight * weight) ** 0.5
            inputs.append(root * torch.eye(len(table), dtype=torch.float64)[ids])
            targets.append(root * model.get_input_embeddings().weight[ids])
    table.copy_(torch.linalg.lstsq(torch.cat(inputs), torch.cat(targets)).solution)


def with_frozen_parts(fitted, path):
    """Give `fitted` a base model's tensors that no adapter changes, and return that model."""
    base = AutoModelForCausalLM.from_pretrained(path, dtype=torch.float64)
    for name, parameter in fitted.named_parameters():
        if not name.endswith("proj.weight"):
            parameter.copy_(base.get_parameter(name))
    return base


def cut_rank(weight, base, inputs, rank):
    """Project an update onto the main directions of its outputs, as reduced-rank regression does."""
    update = weight - base
    basis = torch.linalg.svd(inputs @ update.T, full_matrices=False).Vh[:rank]
    weight.copy_(base + basis.T @ basis @ update)


@torch.no_grad()
def dense_fit(
    teachers, *, ridge, first_token_weight, prior_count, corrects_stream, floor=0.0, adapter=None
):
    """Return the fitted model. `corrects_stream` is false if norms follow the sublayers.

    `adapter` is a base model and a rank, which all differences from that model must then have.
    """
    models = [AutoModelForCausalLM.from_pretrained(t.path, dtype=torch.float64) for t in teachers]
    fitted = copy.deepcopy(models[0])
    total = sum(teacher.weight for teacher in teachers)
    for name, parameter in fitted.named_parameters():
        parts = [t.weight * m.get_parameter(name) for t, m in zip(teachers, models, strict=True)]
        parameter.copy_(sum(parts) / total)
    fit_embeddings(fitted, teachers, models, prior_count)
    base = adapter and with_frozen_parts(fitted, adapter[0])
    wanted = [record(model, t.rows, CONTEXT) for t, model in zip(teachers, models, strict=True)]
    weights = torch.cat(
        [t.weight * token_weights(t.rows, first_token_weight).flatten() for t in teachers]
    )
    scale = getattr(fitted.config, "residual_multiplier", 1.0)

    def solve(names, stream=None):
        """Solve layers. The input of the module `stream` is the residual stream that they add to."""
        found = [record(fitted, teacher.rows) for teacher in teachers]
        for name in names:
            inputs, errors = [], []
            for (their_in, their_out), (our_in, our_out) in zip(wanted, found, strict=True):
                error = their_out[name] - our_out[name]
                if stream and corrects_stream:
                    error = error + (their_in[stream] - our_in[stream]) / scale
                inputs.append(our_in[name].flatten(0, 1))
                errors.append(error.flatten(0, 1))
            x, error = (weights.sqrt()[:, None] * torch.cat(parts) for parts in (inputs, errors))
            sizes = x.norm(dim=0)
            penalty = torch.diag(ridge**0.5 * sizes.clamp(min=floor**0.5 * sizes.median()))
            zeros = error.new_zeros(len(penalty), error.shape[1])
            change = torch.linalg.lstsq(torch.cat([x, penalty]), torch.cat([error, zeros])).solution
            weight = fitted.get_submodule(name).weight
            weight += change.T
            if adapter:
                cut_rank(
                    weight, base.get_submodule(name).weight, torch.cat([x, penalty]), adapter[1]
                )

    for index in range(fitted.config.num_hidden_layers):
        block = f"model.layers.{index}"
        norms = ("input_layernorm", "post_attention_layernorm")
        for norm, (sublayer, (first, last)) in zip(norms, PROJECTIONS.items(), strict=True):
            solve([f"{block}.{sublayer}.{name}" for name in first])
            solve([f"{block}.{sublayer}.{last}"], f"{block}.{norm}")
    if not (fitted.config.tie_word_embeddings or adapter):
        solve(["lm_head"])
    return fitted
