# From the repository's root: docker build --file examples/deploy/docker/Dockerfile --tag raftmap .

FROM rust:1-bookworm AS build
WORKDIR /src
COPY . .
RUN cargo build --locked --release --bin raftmap

FROM debian:bookworm-slim
COPY --from=build /src/target/release/raftmap /usr/local/bin/raftmap
# A new volume takes its owner from this directory. It is no VOLUME, so that the node refuses to start without a real one.
RUN install -d -o 10001 -g 10001 -m 700 /var/lib/raftmap
# By number, so that Kubernetes can verify runAsNonRoot.
USER 10001:10001
ENV RAFTMAP_DIR=/var/lib/raftmap/data \
    RAFTMAP_IDENTITY=/etc/raftmap/identity \
    RAFTMAP_LISTEN=:7001 \
    RAFTMAP_HTTP=:7080
EXPOSE 7001/udp 7080/tcp
ENTRYPOINT ["raftmap"]
CMD ["serve"]
