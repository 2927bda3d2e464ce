"""An offline model's engine and tokenizer."""

from unittest import mock

import pytest

from megadistill.config.inference import ServedConfig
from megadistill.inference.backend.vllm_arguments import EngineSettings
from megadistill.inference.offline_model import OfflineModel
from tests.helpers.tiny import write_model
from tests.inference.scripted import Killed, use_engines


def settings_of(directory):
    return EngineSettings.of(ServedConfig(path=str(write_model(directory))), gpu=False)


def test_an_interruption_stops_the_engine(tmp_path, monkeypatch):
    engine = mock.Mock()
    use_engines(monkeypatch, lambda _: engine)
    with pytest.raises(Killed), OfflineModel(settings_of(tmp_path)):
        raise Killed
    engine.close.assert_called_once()


def test_each_loaded_model_has_its_own_tokenizer(tmp_path, monkeypatch):
    use_engines(monkeypatch, lambda _: mock.Mock())
    first, second = (settings_of(tmp_path / name) for name in ("first", "second"))
    with OfflineModel(first, reloadable=True) as offline:
        for settings in (first, second):
            offline.load(settings)
            assert offline.tokenizer.name_or_path == str(settings.model)
    offline.engine.load_weights.assert_called_once_with(second.model)
