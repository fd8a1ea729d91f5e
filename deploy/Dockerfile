# docker build -f deploy/Dockerfile -t countermand .

FROM python:3.11-slim AS build
WORKDIR /src
COPY requirements/image.txt requirements/
RUN python -m venv /opt/countermand \
    && /opt/countermand/bin/pip install --no-cache-dir --require-hashes -r requirements/image.txt
COPY . .
# The build tools are among the requirements. The image runs wheels, not the source tree.
# The demo answers until you add a toolset of your own, and serves the "world" of compose.yaml.
RUN /opt/countermand/bin/pip wheel --no-deps --no-build-isolation --wheel-dir /dist . ./examples/order_desk \
    && /opt/countermand/bin/pip install --no-cache-dir --no-deps /dist/*.whl

FROM python:3.11-slim AS countermand
RUN useradd --uid 1000 --create-home countermand \
    && install -d -o countermand -m 700 /var/lib/countermand
COPY --from=build /opt/countermand /opt/countermand
ENV PATH=/opt/countermand/bin:$PATH \
    PYTHONUNBUFFERED=1 \
    COUNTERMAND_STATE_FOLDER=/var/lib/countermand
USER 1000
WORKDIR /home/countermand
ENTRYPOINT ["countermand"]
CMD ["worker"]
