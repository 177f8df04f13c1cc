# One image for a hub, nodes and gateways. Build it from the repository's root:
#   docker build --file packaging/Dockerfile --tag hansa:0.9.0 .
# For more extras, add --build-arg EXTRAS=torch,xgboost.
FROM python:3.14-slim-bookworm AS build

ENV PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_CACHE_DIR=1
WORKDIR /source
RUN python -m venv /opt/hansa
COPY constraints.txt pyproject.toml README.md LICENSE ./
COPY src ./src
COPY packaging/memory.conf packaging/podman.conf packaging/gateways.nginx.conf ./packaging/
COPY packaging/hansa-node.service packaging/hansa-hub.service packaging/hansa-gateway.service packaging/bwrap.apparmor ./packaging/
COPY packaging/prometheus/rules.yml ./packaging/prometheus/
COPY packaging/grafana/hansa.json ./packaging/grafana/
ARG EXTRAS=""
RUN /opt/hansa/bin/python -m pip install --compile --constraint constraints.txt \
    ".[site,sklearn${EXTRAS:+,$EXTRAS}]"

FROM python:3.14-slim-bookworm

# The base image has no bytecode of the standard library, and no process may write any, so each would compile it again.
# pip has already compiled Hansa and its libraries.
RUN python -m compileall -q -j 0 -x '/(site-packages|test)/' /usr/local/lib/python3.14

# Submitted code runs only in bubblewrap's sandbox. The container must also allow it: see docs/deploy/containers.md.
# Debian withdraws a package's version when it mends it, so a pinned version would break the build and hold back the fix.
# hadolint ignore=DL3008
RUN apt-get update \
 && apt-get install --yes --no-install-recommends bubblewrap \
 && rm -rf /var/lib/apt/lists/*

RUN groupadd --system --gid 10001 hansa \
 && useradd --system --uid 10001 --gid hansa --home-dir /var/lib/hansa --shell /usr/sbin/nologin hansa \
 && install --directory --owner=hansa --group=hansa --mode=0700 /var/lib/hansa
COPY --from=build /opt/hansa /opt/hansa
ENV PATH=/opt/hansa/bin:$PATH PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1 HANSA_HOME=/var/lib/hansa HANSA_HEALTH=127.0.0.1:9464
# Google's Kubernetes mounts NVIDIA's driver there, and does not tell the loader.
ENV LD_LIBRARY_PATH=/usr/local/nvidia/lib64
# PyTorch would compile some ordinary CUDA operations with Triton, which needs a C compiler that this image lacks.
ENV TORCH_DISABLE_NATIVE_JIT=1
USER 10001:10001
WORKDIR /var/lib/hansa
VOLUME /var/lib/hansa
STOPSIGNAL SIGTERM
# Asks the port of `metrics_listen`. Unlike urllib, http.client ignores http_proxy.
HEALTHCHECK --interval=10s --timeout=5s --start-period=30s --retries=3 \
  CMD ["python", "-c", "import http.client, os, sys; health = http.client.HTTPConnection(os.environ['HANSA_HEALTH'], timeout=4); health.request('GET', '/healthz'); sys.exit(health.getresponse().status != 200)"]
ENTRYPOINT ["hansa"]
CMD ["--help"]
