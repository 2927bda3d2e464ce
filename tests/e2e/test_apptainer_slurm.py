"""Jobs of a real Slurm in a real, unprivileged Apptainer container."""

import shutil
import subprocess
import sys

import pytest

from megadistill.config.cluster import ClusterConfig
from megadistill.launch import slurm
from megadistill.launch.node_checks import has_fuse_image
from tests.e2e.local_slurm import ROOT, shared_cluster, used_here, wait_until
from tests.launch.fake_node import read_the_image_when_stopped

pytestmark = [
    pytest.mark.slurm,
    pytest.mark.extended,
    pytest.mark.skipif(shutil.which("apptainer") is None, reason="Apptainer is not installed"),
]


def test_the_image_is_still_mounted_after_the_time_limit_warning(tmp_path):
    tree = tmp_path / "tree"
    tree.mkdir()
    (tree / "contents").write_text("intact")
    for name in ("bin", "lib", "lib64"):
        (tree / name).symlink_to(f"usr/{name}")
    image = str(tmp_path / "image.sif")
    subprocess.run(["apptainer", "build", image, tree], check=True)
    container = {
        "kind": "apptainer",
        "image": image,
        "mounts": ["/usr", sys.prefix, sys.base_prefix, str(ROOT), str(tmp_path)],
        "python": sys.executable,
        "options": ["--userns"],
    }
    site = ClusterConfig(container=container, signal_seconds=1800)
    ready = tmp_path / "ready"
    with shared_cluster() as cluster, used_here(cluster):
        executor = slurm.batch_executor("image", site, tmp_path)
        job = slurm.submit_task(executor, read_the_image_when_stopped, str(ready))
        wait_until(lambda: ready.exists() or job.paths.result_pickle.exists(), job.stdout)
        assert ready.exists(), job.stdout()
        cluster.call("scontrol", "update", f"JobId={job.job_id}", "TimeLimit=30")
        slurm.wait_for(job)
        assert job.result() == ("intact", True)
    assert not has_fuse_image()
