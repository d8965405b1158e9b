# In the root of the repository: docker build -t raftkv:local -f deploy/container/Dockerfile .
FROM docker.io/library/python:3.14-slim AS build
COPY LICENSE README.md constraints.txt pyproject.toml setup.cfg setup.py /usr/src/raftkv/
COPY raftkv /usr/src/raftkv/raftkv
COPY twisted /usr/src/raftkv/twisted
# The package links to these files, for "raftkv init".
COPY deploy/prometheus/alerts.yml /usr/src/raftkv/deploy/prometheus/alerts.yml
COPY deploy/prometheus/prometheus.yml /usr/src/raftkv/deploy/prometheus/prometheus.yml
COPY deploy/systemd /usr/src/raftkv/deploy/systemd
RUN python3 -m venv /opt/raftkv \
    && PIP_CONSTRAINT=/usr/src/raftkv/constraints.txt PIP_BUILD_CONSTRAINT=/usr/src/raftkv/constraints.txt \
    /opt/raftkv/bin/pip install --no-cache-dir '/usr/src/raftkv[lmdb,rocksdb]'

FROM docker.io/library/python:3.14-slim
RUN apt-get update && apt-get install -y --no-install-recommends curl && rm -rf /var/lib/apt/lists/* \
    && useradd --uid 10001 --user-group --home-dir /var/lib/raftkv raftkv
# The base image has no bytecode of the standard library, and the user cannot write it, so each start would compile it.
RUN python3 -m compileall -q -x '/(test|tests|site-packages)/' \
    "$(python3 -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')"
RUN install -d -o 10001 -g 10001 /var/lib/raftkv
COPY --from=build /opt/raftkv /opt/raftkv
COPY deploy/container/single.yaml /etc/raftkv/node.yaml
COPY deploy/container/single.yaml /opt/raftkv/single.yaml
COPY deploy/container/start.sh /opt/raftkv/start.sh
ENV PATH=/opt/raftkv/bin:$PATH
# The control socket works the same with and without TLS and logins.
ENV RAFTKV_ADDRESSES=unix:/var/lib/raftkv/data/control.sock
HEALTHCHECK --interval=5s --start-period=5m \
    CMD ["curl", "-sS", "--fail-with-body", \
    "--unix-socket", "/var/lib/raftkv/data/control.sock", "http://localhost/health/ready"]
USER 10001:10001
VOLUME /var/lib/raftkv
EXPOSE 8080 8081 8082
ENTRYPOINT ["sh", "/opt/raftkv/start.sh"]
CMD ["run", "/etc/raftkv/node.yaml"]
