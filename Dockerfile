# A node, or by its command a relay; see docs/how-to/install.md#in-a-container.

FROM python:3.15-slim AS build
# PyTorch's name for a build of torch, such as cpu or cu132.
ARG TORCH=cpu
ENV PIP_NO_CACHE_DIR=1 PIP_CONSTRAINT=/source/constraints.txt
WORKDIR /source
COPY constraints.txt .
# torch comes first and alone, so that its build stays and a change of the source does not fetch it.
RUN python -m venv /opt/p2pdiloco \
    && /opt/p2pdiloco/bin/pip install --no-deps torch --index-url "https://download.pytorch.org/whl/$TORCH"
COPY . .
RUN /opt/p2pdiloco/bin/pip install .

FROM python:3.15-slim
RUN useradd --uid 1000 --home-dir /data --create-home p2pdiloco
COPY --from=build /opt/p2pdiloco /opt/p2pdiloco
ENV PATH=/opt/p2pdiloco/bin:$PATH HOME=/data
USER 1000
WORKDIR /data
# The home directory has the node's key and checkpoints, and the hub's cache.
VOLUME /data
ENTRYPOINT ["p2pdiloco"]
CMD ["join", "--unless-ended"]
