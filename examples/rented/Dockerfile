# A learner with a GPU. See docs/guides/clusters.md.
# Build from the root of a checkout: docker build -f examples/rented/Dockerfile -t geo-diloco-learner .
FROM python:3.15-slim-bookworm

# The default build of torch brings its own CUDA libraries. TORCH_INDEX names the index of another build.
# Only that index has the build's own dependencies. The second install names the build, so that pip cannot replace it.
ARG TORCH_INDEX
ARG EXTRAS
# hadolint ignore=DL3013
RUN --mount=type=bind,target=/src \
    if [ -n "$TORCH_INDEX" ]; then \
        pip install --no-cache-dir -i "$TORCH_INDEX" "$(grep '^torch==' /src/constraints.txt || echo torch)" \
        && build="torch==$(python -c 'from importlib.metadata import version; print(version("torch"))')"; \
    fi \
    && pip install --no-cache-dir -c /src/constraints.txt "${build:-torch}" "/src${EXTRAS:+[$EXTRAS]}"

# torch.compile needs compilers. Without them, training is slower.
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install --yes --no-install-recommends gcc g++ \
    && rm -rf /var/lib/apt/lists/*

# Mount a volume here. As the home, it also holds the Hugging Face cache. A new volume inherits its owner and mode.
RUN useradd --uid 10001 --home-dir /var/lib/geo-diloco geo-diloco \
    && install -d -o geo-diloco -g geo-diloco -m 700 /var/lib/geo-diloco
USER 10001
WORKDIR /var/lib/geo-diloco
ENV HOME=/var/lib/geo-diloco

# Fail if the GPU is unusable, instead of training on the CPU. GKE mounts the driver at this library path.
ENV GEO_DILOCO_DEVICE=cuda LD_LIBRARY_PATH=/usr/local/nvidia/lib64 NVIDIA_DRIVER_CAPABILITIES=compute,utility

# The invite comes from GEO_DILOCO_INVITE. Arguments of `docker run` are added to these.
ENTRYPOINT ["geo-diloco", "join", "--run-dir", "run", "--no-elector", "--leave-within", "25s"]
