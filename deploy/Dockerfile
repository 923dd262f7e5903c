# rpcnet in an image: docker build -f deploy/Dockerfile -t rpcnet .
# Build your application on top of it: FROM rpcnet, COPY shop.py ., CMD ["run", "shop:Shop"]
# For stored values, pass RPCNET_STORE to the container. A SQLite file outside a volume would vanish with the container.
FROM rust:1.100-slim AS rust

# The native engine needs Rust and a C compiler, which stay in this stage.
FROM python:3.15 AS build
COPY --from=rust /usr/local/cargo /usr/local/cargo
COPY --from=rust /usr/local/rustup /usr/local/rustup
ENV CARGO_HOME=/usr/local/cargo RUSTUP_HOME=/usr/local/rustup PATH=/usr/local/cargo/bin:$PATH
ARG RPCNET_BUILD_ENGINE=required
WORKDIR /source
# A layer of its own, so that a change to the Python code does not compile the engine again.
COPY hatch_build.py .
COPY engine engine
RUN mkdir -p rpcnet/_net/quic && python hatch_build.py && python -m venv /opt/rpcnet
COPY . .
RUN /opt/rpcnet/bin/pip install --no-cache-dir --constraint constraints.txt '.[cli,dns,gateway,postgresql,prometheus]'

FROM python:3.15-slim
COPY --from=build /opt/rpcnet /opt/rpcnet
RUN /opt/rpcnet/bin/rpcnet --version
RUN useradd --uid 10001 --create-home --home-dir /app rpcnet
WORKDIR /app
USER 10001
# Where libraries keep models. A volume that is mounted here gets the owner of this folder.
RUN mkdir .cache
ENV PATH=/opt/rpcnet/bin:$PATH PYTHONUNBUFFERED=1 RPCNET_BIND=0.0.0.0:7946
EXPOSE 7946/udp
# Each check starts a Python process, which takes about 0.25 s of CPU time.
HEALTHCHECK --interval=30s --timeout=10s --start-period=30s \
    CMD ["rpcnet", "ping", "--node", "127.0.0.1:7946", "--timeout", "8"]
ENTRYPOINT ["rpcnet"]
CMD ["agent"]
