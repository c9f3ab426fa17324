# Builds and runs Weft on a machine without Debian or Rust, such as macOS, Fedora or Ubuntu.
#
#   docker build --target demo -t weft-demo .
#   docker run --rm -it --privileged weft-demo
#   docker buildx build --target archive --output target/dist .
#   docker buildx build --target image --output target/image .
#
# The results are for Docker's own architecture. For another, add --platform linux/amd64.

# Any Debian image with Cargo in its PATH will do.
ARG BASE=rust:1.100.1-bookworm

FROM ${BASE} AS source
RUN apt-get update \
  && apt-get install -y --no-install-recommends \
    curl dpkg-dev gcc iproute2 iputils-ping libc6-dev libpcap-dev make nftables
WORKDIR /weft
COPY . .

# This comes first, because Docker without buildx builds every stage before its target.
FROM source AS demo
RUN make demos
CMD ["make", "demo"]

FROM source AS build-archive
RUN make archive

FROM scratch AS archive
COPY --from=build-archive /weft/target/dist/ /

FROM source AS build-image
RUN make image

FROM scratch AS image
COPY --from=build-image /weft/target/image/ /

# The default target.
FROM demo
