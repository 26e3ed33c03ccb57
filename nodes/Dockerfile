# A node of Aegis Cluster; docker-compose.cluster.yml builds it from the top of the checkout.
FROM python:3.15-slim AS build
# The image has the compiled build. With --build-arg AEGIS_COMPILE= it has only the compiled codec, and with 0 neither.
ARG AEGIS_COMPILE=1
RUN if test "$AEGIS_COMPILE" != 0; then \
        apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev; fi
WORKDIR /source
COPY tools tools
COPY pyproject.toml pytest_aegis.py README.md LICENSE NOTICE ./
COPY aegis_cluster aegis_cluster
# Backups in object stores, the dashboard and metrics, SQL, Parquet, connectors, and erasable events.
RUN pip install --no-cache-dir --prefix=/installed ".[backup,crypto,http,mysql,parquet,postgres,sql]"

FROM python:3.15-slim
COPY --from=build /installed /usr/local
RUN useradd --system --uid 10001 aegis && install -d -m 755 -o aegis /var/lib/aegis /backups

USER 10001
WORKDIR /var/lib/aegis
ENTRYPOINT ["aegis"]
CMD ["--help"]
