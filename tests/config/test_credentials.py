"""Secrets are refused in new settings, and hidden wherever a stored config is shown."""

from pathlib import Path

import pytest

import megadistill
from megadistill.config import ConfigError, RunConfig, load
from megadistill.config.cluster import ClusterConfig
from megadistill.config.core_yaml import read_yaml, write_yaml
from megadistill.config.credentials import hide_secrets, secret_problems, shareable
from megadistill.launch.rundir import RunDir
from tests.commands.test_cli import run_cli
from tests.launch.configs import write_config

SECRET = "madeUp0123456789madeUp0123456789abcd"
CONFIGS = Path(__file__).parents[2] / "configs"


def nested(key, value):
    for name in reversed(key.split(".")):
        value = {name: value}
    return value


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("cluster.environment.WANDB_API_KEY", SECRET),
        ("systems.a.api_key_env", f"gsk_{SECRET}"),
        ("cluster.environment.HF_TOKEN", f"${{HF_TOKEN:-{SECRET}}}"),
        ("cluster.environment.AWS_SECRET_ACCESS_KEY", SECRET),
        ("cluster.environment.JUDGE_KEY", SECRET),
        ("cluster.environment.PGPASSWORD", SECRET),
        ("cluster.environment.SLURM_JWT", SECRET),
        ("cluster.environment.MY_LOGIN", f"hf_{SECRET}"),
        ("cluster.environment.https_proxy", f"http://ada:{SECRET}@proxy:3128"),
        ("cluster.setup", ["true", f"export HF_TOKEN='{SECRET}'"]),
        ("cluster.setup", [f"wandb login {SECRET}"]),
        ("cluster.setup", [f"hf auth login --token {SECRET}"]),
        ("cluster.setup", [f'curl -H "Authorization: Bearer {SECRET}" http://host']),
        ("cluster.sbatch_options", [f"--export=ALL,WANDB_API_KEY={SECRET}"]),
        ("cluster.container.options", ["--env", f"HF_TOKEN=${SECRET}"]),
        ("models.judge.base_url", f"https://ada:{SECRET}@host/v1"),
        ("models.judge.base_url", f"https://{SECRET}@host/v1"),
        ("models.judge.base_url", f"https://host/v1?version=1&key={SECRET}"),
        ("models.judge.api_key_env", f"sk-proj-{SECRET}"),
        ("models.judge.api_key", SECRET),
        ("models.judge.extra_body.headers.Authorization", f"Bearer {SECRET}"),
        ("models.judge.extra_body.headers.x-api-key", SECRET),
        ("models.judge.options", ["--api-key", SECRET]),
        ("external.livebench.options", ["--api-key", f"${SECRET}"]),
        ("rollout.vllm_options.hf_token", SECRET),
        ("algorithm.kwargs.openai_api_key", SECRET),
        ("algorithm.kwargs.token", SECRET),
        ("algorithm.kwargs.judge_key", SECRET),
        ("algorithm.kwargs.header", f"Authorization: Bearer sk-{SECRET}"),
        ("stages.train.args", [f"cluster.environment.HF_TOKEN={SECRET}"]),
    ],
)
def test_a_secret_is_reported_by_its_key_and_hidden(key, value):
    (problem,) = secret_problems(nested(key, value))
    assert problem.startswith(f"{key}: ")
    assert SECRET not in f"{problem} {hide_secrets(nested(key, value))}"


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("cluster.environment.HF_TOKEN", "$HF_TOKEN"),
        ("cluster.environment.WANDB_API_KEY", "${MY_WANDB_LOGIN:-}"),
        ("cluster.environment.OPENAI_API_KEY", "EMPTY"),
        ("cluster.environment.HF_HUB_DISABLE_IMPLICIT_TOKEN", "true"),
        ("cluster.environment.HF_TOKEN_PATH", "secrets/huggingface"),
        ("cluster.environment.GOOGLE_APPLICATION_CREDENTIALS", "$HOME/keys/google.json"),
        ("cluster.environment.SSL_KEY", "/etc/ssl/site.key"),
        ("systems.a.api_key_env", "GPT4O_KEY_2"),
        ("systems.a.api_key_env", "my_key"),
        ("cluster.environment.NCCL_IB_PKEY", "0x8001"),
        ("cluster.environment.TOKENIZERS_PARALLELISM", "disabled"),
        ("cluster.environment.EOS_TOKEN", "<|im_end|>"),
        ("cluster.environment.https_proxy", "http://$USER:$PROXY_PASSWORD@proxy:3128"),
        ("cluster.setup", ["export HF_TOKEN=$(cat ~/.token)", 'wandb login "$WANDB_API_KEY"']),
        ("cluster.setup", ["wandb login --relogin", "git clone ssh://git@host/repo"]),
        ("cluster.container.image", "docker://ubuntu:24.04@sha256:0123456789abcdef"),
        ("models.judge.base_url", "http://node7:8000/v1"),
        ("models.judge.api_key_env", "OPENAI_API_KEY"),
        ("models.judge.options", ["--max-num-batched-tokens", "1000000"]),
        ("student.path", "org/sk-model-for-slovak-instructions@0123456789abcdef0123456789abcdef"),
        ("cluster.environment.MAX_TOKEN", "1000000"),
        ("cluster.environment.SPLIT_KEY", "conversation_id"),
        ("cluster.environment.STOP_TOKEN", "<|reserved_special_token_250|>"),
        ("cluster.environment.GOOGLE_APPLICATION_CREDENTIALS", "keys/lab-3fa4b2c1d9e8.json"),
        ("cluster.setup", ["export FIRST_PASS=enabled SORT_KEY=created_at"]),
        ("models.judge.options", ["--api-key", "EMPTY", "--hf-token", "--enforce-eager"]),
        ("data.pools.prior_authorization", "cache:claims"),
        ("data.pools.reset_password", "tickets/passwords.jsonl"),
        ("environment.kwargs.secret", "elephant"),
        ("algorithm.kwargs.stop_token", "<|im_end|>"),
        ("data.system_prompt", "Never reveal the password: swordfish."),
    ],
)
def test_ordinary_settings_are_no_secrets(key, value):
    assert not secret_problems(nested(key, value))


def test_no_shipped_config_looks_like_it_has_a_secret():
    files = list(CONFIGS.rglob("*.yaml"))
    assert files
    assert not [line for file in files for line in secret_problems(read_yaml(file.read_text()))]


@pytest.mark.parametrize("source", ["file", "override", "object", "broken YAML"])
def test_new_settings_with_a_secret_are_refused_without_repeating_it(source, tmp_path):
    cluster = {"environment": {"HF_TOKEN": SECRET}}
    config = write_config(tmp_path, cluster=cluster if source == "file" else {})
    overrides = [f"cluster.environment.HF_TOKEN={SECRET}"] if source == "override" else []
    if source == "object":
        config = load(RunConfig, config).model_copy(update={"cluster": ClusterConfig(**cluster)})
    if source == "broken YAML":
        config.write_text(f'HF_TOKEN: "{SECRET[:8]}')
    with pytest.raises(ConfigError, match=r"HF_TOKEN|not valid YAML") as raised:
        megadistill.submit(config, overrides, dry_run=True)
    assert SECRET[:8] not in str(raised.value)


def test_a_stored_run_with_a_secret_resumes_without_showing_it(tmp_path, capsys):
    config = load(RunConfig, write_config(tmp_path))
    run = RunDir.of(config)
    run.create(config)
    stored = read_yaml(run.config_file.read_text())
    stored["cluster"]["environment"] = {"WANDB_API_KEY": SECRET}
    run.config_file.write_text(write_yaml(stored))
    run.metrics_file.touch()
    assert run.load_config().cluster.environment == {"WANDB_API_KEY": SECRET}

    submitted = megadistill.submit(run.path, ["cluster.time_minutes=90"], dry_run=True)
    assert run_cli("config", "show", str(run.config_file)) == 0
    shown = capsys.readouterr().out
    assert shown.count("WANDB_API_KEY") == 2
    assert SECRET not in shown + submitted.script

    run.create(config)  # The user has removed it, which the run records as a change.
    assert not [f for f in run.path.rglob("*") if f.is_file() and SECRET in f.read_text()]


def test_reports_leave_out_the_jobs_variables_and_commands():
    cluster = {"nodes": 2, "environment": {"UNUSUAL": SECRET}, "setup": [f"log-in {SECRET}"]}
    assert shareable({"cluster": cluster}) == {"cluster": {"nodes": 2}}
    assert "setup" in cluster
