# The GPU environment as an image. Build it from the checkout, with or without a GPU:
#
#   docker build -f containers/Dockerfile -t megadistill .
#   docker run --gpus all --ipc host megadistill              check a GPU node (`verify --quick`)
#   docker run --gpus all --ipc host megadistill train ...    run any other command
#
# Python packages have the versions of requirements/gpu.txt. Compiling Transformer Engine takes about 20
# CPU-minutes, spread over MAX_JOBS processes.
# For an x86-64 CPU image, add: --build-arg BASE=debian:bookworm-slim --build-arg KIND=
#
# The base must not include cuDNN. Torch brings its own, and Transformer Engine would load the other copy.
ARG BASE=nvidia/cuda:13.0.2-devel-ubuntu24.04
# hadolint ignore=DL3006
FROM ${BASE}

ARG KIND=--gpu
ARG MAX_JOBS=4
ENV DEBIAN_FRONTEND=noninteractive PIP_NO_CACHE_DIR=1 PATH=/opt/megadistill/.venv/bin:${PATH}
# The base's Python is too old, so uv downloads one, to a place that every user can read.
ENV PIPX_HOME=/opt/pipx PIPX_BIN_DIR=/usr/local/bin UV_PYTHON_INSTALL_DIR=/opt/python

# The system packages get a layer of their own because they rarely change. Triton needs the compiler
# at run time, too. Without the InfiniBand libraries, NCCL falls back to TCP.
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install -y --no-install-recommends bubblewrap g++ git libc6-dev pipx \
        ibverbs-providers libibverbs1 librdmacm1 \
    && rm -rf /var/lib/apt/lists/*

WORKDIR /opt/megadistill
COPY . .
RUN pipx install "$(grep ^uv== requirements/dev.txt)" \
    && MAX_JOBS=${MAX_JOBS} tools/setup_env.sh ${KIND}

ENTRYPOINT ["megadistill"]
CMD ["verify", "--quick"]
