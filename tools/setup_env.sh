#!/usr/bin/env bash
# Create or update .venv from the lock files: tools/setup_env.sh [--gpu] [--dev]
# It returns at once if nothing has changed. An environment stays a CPU or a GPU environment.
#
#   --gpu   install vLLM's CUDA build and compile Transformer Engine (needs g++ and CUDA 13's nvcc)
#   --dev   add the tools for tests, checks and documentation
#
#   PYTHON                    interpreter for a new .venv (default: the version in .python-version)
#   MEGADISTILL_TORCH_INDEX   index of torch wheels, for example of the CPU build, which is 3 GB smaller
#                             than the CUDA build on PyPI (default: pip's index)
#   CUDA_HOME                 CUDA toolkit for --gpu (default: that of nvcc on PATH, then /usr/local/cuda)
#   MAX_JOBS                  parallel compiler processes for --gpu (default: 4)
#   MEGADISTILL_CACHE         the compiled extension is kept in wheels/ there (default: ~/.cache/megadistill)
set -euo pipefail

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
venv=$root/.venv
kind=
dev=
[[ ! -f $venv/.dev ]] || dev=yes
usage() { sed -n '2,/^set -/{/^set -/d;s/^# \{0,1\}//;p}' "${BASH_SOURCE[0]}"; }
for option in "$@"; do
  case $option in
    --gpu) kind=gpu ;;
    --dev) dev=yes ;;
    -h | --help)
      usage
      exit
      ;;
    *)
      usage >&2
      exit 2
      ;;
  esac
done

fail() {
  printf 'setup_env: %s\n' "$*" >&2
  exit 1
}

stamp=$venv/.installed
if [[ -f $venv/.gpu ]]; then
  kind=gpu
elif [[ $kind == gpu && -f $stamp ]]; then
  fail "$venv is a CPU environment. Delete it (rm -r $venv) or use a separate clone for --gpu."
fi
kind=${kind:-cpu}
version=$(cat "$root/.python-version")
supported="import sys; sys.exit('%d.%d' % sys.version_info[:2] != '$version')"
lists=("$root/requirements/$kind.txt")
[[ -z $dev ]] || lists+=("$root/requirements/dev.txt")
emulator=$root/requirements/emulator.txt

install_system() { # Install Debian packages. Returns 1 unless this is root and apt-get exists.
  ((UID == 0)) && command -v apt-get >/dev/null || return 1
  apt-get update -qq
  DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$@" >/dev/null
}

find_python() { # Print the first supported interpreter.
  local name
  for name in ${PYTHON:+"$PYTHON"} "python$version" python3; do
    if "$name" -c "$supported" 2>/dev/null; then
      command -v "$name"
      return
    fi
  done
  return 1
}

make_venv() { # Use an installed interpreter, or else uv, which downloads one.
  local python package=
  if python=$(find_python); then
    package=python$version-venv
    if "$python" -c 'import venv, ensurepip' 2>/dev/null || install_system "$package"; then
      "$python" -m venv "$venv"
      return
    fi
  fi
  if command -v uv >/dev/null; then
    uv venv --quiet --seed --python="${python:-$version}" "$venv"
  else
    fail "found ${python:-no Python $version}${python:+ without its venv module}. Install" \
      "${package:-it and set PYTHON to its path}, or create the environment with uv and run this" \
      "script again: pip install uv && uv venv --seed --python=${python:-$version} $venv"
  fi
}

find_cuda() { # Set CUDA_HOME to a toolkit of the major version that the lock's torch was built with.
  local nvcc major found
  if [[ -z ${CUDA_HOME:-} ]]; then
    CUDA_HOME=/usr/local/cuda
    if nvcc=$(command -v nvcc); then
      nvcc=$(dirname "$(dirname "$(readlink -f "$nvcc")")")
      [[ ! -f $nvcc/include/cuda_runtime.h ]] || CUDA_HOME=$nvcc
    fi
  fi
  major=$(sed -n 's/^cuda-toolkit==\([0-9]*\).*/\1/p' "$root/requirements/gpu.txt")
  found=$("$CUDA_HOME/bin/nvcc" --version 2>/dev/null | sed -n 's/.*release \([0-9.]*\).*/\1/p') || true
  [[ ${found%%.*} == "$major" ]] ||
    fail "Transformer Engine needs the CUDA $major toolkit, but $CUDA_HOME has ${found:+version }${found:-no bin/nvcc}." \
      "Load your site's CUDA $major module or set CUDA_HOME."
}

install_transformer_engine() { # Install its PyTorch extension, compiling it unless the cache has it.
  local pin build wheels nvidia
  pin=$(sed -n '/^transformer-engine-torch==/p' "$root/requirements/gpu.txt")
  # The extension fits only the torch that it was compiled against, which pip's own cache ignores.
  build=$("$venv/bin/python" -c 'import platform, torch; print("torch", torch.__version__, *platform.libc_ver(), sep="-")')
  wheels=${MEGADISTILL_CACHE:-$HOME/.cache/megadistill}/wheels/$build
  if ! compgen -G "$wheels/transformer_engine_torch-${pin#*==}-*.whl" >/dev/null; then
    echo "compiling Transformer Engine's PyTorch extension (about 20 CPU-minutes) ..."
    nvidia=$("$venv/bin/python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))')/nvidia
    # The build searches only the toolkit for headers, but cuDNN and NCCL come from pip, and so may cuBLAS.
    # Its expert parallelism over NCCL is left out, because megadistill does not use it. FORCE_BUILD keeps the build from
    # downloading a wheel that was compiled with other options. ninja must be on PATH for MAX_JOBS to apply.
    CPATH=$nvidia/cudnn/include:$nvidia/nccl/include:$nvidia/cu13/include${CPATH:+:$CPATH} \
      CUDA_HOME=$CUDA_HOME MAX_JOBS=${MAX_JOBS:-4} PATH=$venv/bin:$PATH \
      NVTE_FRAMEWORK=pytorch NVTE_WITH_NCCL_EP=0 NVTE_PYTORCH_FORCE_BUILD=TRUE \
      "${pip[@]}" wheel --no-deps --no-build-isolation --no-cache-dir --wheel-dir="$wheels" "$pin"
  fi
  "${pip[@]}" install --no-compile --no-deps --force-reinstall --no-index --find-links="$wheels" "$pin"
}

remove_outdated_kernels() { # FlashInfer cannot be imported beside the kernels of another release.
  local pin folder name
  pin=$(sed -n 's/^flashinfer-python==//p' "$root/requirements/gpu.txt")
  for folder in "$venv"/lib/python*/site-packages/flashinfer_{cubin,jit_cache}*.dist-info; do
    [[ -d $folder && $folder != *-"$pin".dist-info && $folder != *-"$pin"+* ]] || continue
    name=${folder##*/}
    "${pip[@]}" uninstall --yes "${name%%-*}"
    echo "setup_env: removed the outdated ${name%%-*}. To get it back, run: vllm download-kernels"
  done
}

[[ -x $venv/bin/pip ]] || make_venv
"$venv/bin/python" -c "$supported" ||
  fail "megadistill needs Python $version, but $venv has another version. Delete it (rm -r $venv) and run this again."
[[ $kind == cpu ]] || touch "$venv/.gpu"

# A finished installation depends on the lock files, pyproject.toml and the checkout's path.
torch=("$root/requirements/torch.txt" ${MEGADISTILL_TORCH_INDEX:+--index-url="$MEGADISTILL_TORCH_INDEX"})
wanted=$(cat "${torch[0]}" "${lists[@]}" ${dev:+"$emulator"} "$root/pyproject.toml" | cat - <(echo "$root") | sha256sum)
[[ -f $stamp && $(cat "$stamp") == "$wanted" ]] && exit 0

export PYTHONWARNINGS=ignore
pip=("$venv/bin/pip" -qq --disable-pip-version-check)
temporary=$(mktemp -d)
trap 'rm -r "$temporary"' EXIT
if [[ $kind == gpu ]]; then
  # Where dev.txt pins a package too, keep the version of the GPU's lock.
  awk -F== '!($1 in gpu) && $1 != "transformer-engine-torch"; NR == FNR { gpu[$1] }' \
    "${lists[@]}" >"$temporary/list.txt"
else
  cat "${lists[@]}" >"$temporary/list.txt"
fi

headers=$("$venv/bin/python" -c 'import sysconfig; print(sysconfig.get_path("include"))')
python_dev=python$version-dev
if [[ $kind == gpu ]]; then
  # Check before downloading several GB.
  find_cuda
  { command -v c++ >/dev/null && [[ -f $headers/Python.h ]]; } || install_system g++ libc6-dev "$python_dev" ||
    fail "Transformer Engine needs a C++ compiler and $headers/Python.h. Load a compiler module, or ask" \
      "an administrator to run: apt-get install g++ libc6-dev $python_dev"
elif ! command -v cc >/dev/null || [[ ! -f $headers/Python.h ]]; then
  # reasoning-gym needs pycosat, which is published only as source.
  if ! install_system gcc libc6-dev "$python_dev"; then
    echo "setup_env: skipping reasoning-gym, which needs a C compiler and Python.h. The embedded runs work" \
      "without it. To get it, ask an administrator to run: apt-get install gcc libc6-dev $python_dev"
    sed -i '/^pycosat==/d; /^reasoning-gym==/d' "$temporary/list.txt"
    wanted=incomplete
  fi
fi
command -v bwrap >/dev/null || install_system bubblewrap ||
  echo "setup_env: bubblewrap is not installed. Evaluation needs it to run model-written programs."

echo "installing Python packages into $venv (a few minutes the first time) ..."
if [[ $kind == gpu ]]; then
  # The GPU lock has its own torch, and includes its dependencies.
  "${pip[@]}" install --no-compile --no-deps "$(sed -n '/^torch==/p' "${lists[0]}")" "${torch[@]:1}"
  "${pip[@]}" install --no-compile --no-deps -r "$temporary/list.txt"
  remove_outdated_kernels
  install_transformer_engine
else
  "$venv/bin/python" -c "import torch, torchvision" 2>/dev/null ||
    "${pip[@]}" install --no-compile -r "${torch[0]}" "${torch[@]:1}"
  # Source packages are built with setuptools, which the other process must not be replacing at that moment.
  sed -n '/^setuptools==/p' "$temporary/list.txt" >"$temporary/build.txt"
  "${pip[@]}" install --no-compile --no-deps -r "$temporary/build.txt"
  # Two pip processes take little more than half the time. This is safe because no two packages share a file.
  halves=()
  for half in 1 2; do
    sed -n "$half~2p" "$temporary/list.txt" >"$temporary/half-$half.txt"
    "${pip[@]}" install --no-compile --no-deps -r "$temporary/half-$half.txt" &
    halves+=($!)
  done
  for half in "${halves[@]}"; do wait "$half"; done
fi
"${pip[@]}" install --no-deps --no-build-isolation -e "$root"
if [[ $kind == cpu && -n $dev ]]; then
  # Megatron-Core uses Transformer Engine whenever it can import it, so only the emulated tests see this folder.
  rm -rf "$venv/emulator"
  "${pip[@]}" install --no-compile --no-deps --target="$venv/emulator" -r "$emulator"
fi

# Byte-compiling every module takes a minute, so compile only what the trainer and the engine import.
# This also shows that both can be imported.
unset PYTHONDONTWRITEBYTECODE
quiet='import logging; logging.disable(logging.WARNING)' # Without a GPU, vLLM and torch log misleading warnings.
"$venv/bin/python" -c "$quiet; import megadistill.trainer.loop" &
trainer=$!
"$venv/bin/python" -c "$quiet; import megadistill.inference.backend.vllm_engine"
wait $trainer
[[ -z $dev ]] || touch "$venv/.dev"
echo "$wanted" >"$stamp"
