"""The check of a GPU environment lists the symbols that only lazy binding lets a library lack."""

import shutil
import subprocess

import pytest

from tools.check_gpu_env import unresolved_symbols


@pytest.mark.integration
@pytest.mark.skipif(not shutil.which("cc"), reason="needs a C compiler")
def test_a_symbol_that_an_older_dependency_lacks_is_listed(tmp_path):
    def build(name, source, *flags):
        command = ["cc", "-shared", "-fPIC", "-x", "c", "-", "-o", name, *flags]
        subprocess.run(command, input=source, text=True, cwd=tmp_path, check=True)

    build("libdependency.so", "void cublasOld() {}")
    calls = (
        "void cublasOld(), cublasNew(), cuInit(); void f() { cublasOld(); cublasNew(); cuInit(); }"
    )
    build("libengine.so", calls, "-L.", "-ldependency")
    assert unresolved_symbols(tmp_path / "libengine.so", [tmp_path]) == ["cublasNew"]
