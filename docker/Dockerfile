# An image of one coterie node. Build it from the repository's root:
#
#   docker build -f docker/Dockerfile -t coterie .
#
# With wheels in docker/wheelhouse (see docker/make-wheelhouse) the build needs no network.
# Otherwise pip downloads the dependencies from its index. BASE is any image with Python >= 3.11 and
# its venv module; docker/make-base builds one from Debian packages, without a registry.

ARG BASE=python:3.14-slim

FROM ${BASE} AS build
COPY . /source
RUN python3 -m venv /opt/coterie \
 && if ls /source/docker/wheelhouse/coterie-*.whl >/dev/null 2>&1; then \
      /opt/coterie/bin/pip install --no-cache-dir --no-index \
        --find-links /source/docker/wheelhouse coterie; \
    else \
      /opt/coterie/bin/pip install --no-cache-dir /source; \
    fi

FROM ${BASE}
COPY --from=build /opt/coterie /opt/coterie
COPY --chown=10001:10001 docker/healthcheck.py /opt/coterie/
# A named volume at /data inherits this unprivileged owner.
RUN mkdir -p /data && chown 10001:10001 /data
ENV PATH=/opt/coterie/bin:$PATH \
    PYTHONUNBUFFERED=1 \
    COTERIE_DATA=/data \
    COTERIE_HTTP_PORT=8001
USER 10001:10001
WORKDIR /data
VOLUME /data
EXPOSE 7001 7101 7201 8001
# The check waits while a slow start makes progress. Otherwise it ends within seconds.
HEALTHCHECK --interval=5s --timeout=1h --start-period=10s --retries=3 \
  CMD ["python3", "/opt/coterie/healthcheck.py"]
# On SIGTERM the node transfers its leaderships before it exits.
STOPSIGNAL SIGTERM
ENTRYPOINT ["coterie"]
CMD ["node"]
