# Build from the root of a checkout: docker build -f bootstrap/Dockerfile --build-arg TORCH_INDEX=URL -t geo-diloco .
FROM python:3.15-slim-bookworm

ARG EXTRAS
ARG TORCH_INDEX
RUN --mount=type=bind,target=/src sh /src/bootstrap/install.sh

# A new volume inherits this folder's owner and mode.
RUN useradd --uid 10001 --home-dir /var/lib/geo-diloco geo-diloco \
    && install -d -o geo-diloco -g geo-diloco -m 700 /var/lib/geo-diloco
USER 10001
WORKDIR /var/lib/geo-diloco
ENTRYPOINT ["geo-diloco"]
CMD ["--help"]
