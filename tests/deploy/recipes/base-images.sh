# Makes stand-ins for the three images that deploy/Dockerfile starts from, without a registry: Debian 13, whose Python
# is 3.13, and this machine's Rust. The argument is Debian's mirror.
set -eu
mmdebstrap --quiet --variant=apt --include=python3-venv,passwd,ca-certificates \
    --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/locale/*' trixie slim.tar "$1"
container=$(buildah from scratch)
buildah add --quiet "$container" slim.tar /
buildah run "$container" ln -s /usr/bin/python3 /usr/local/bin/python
buildah config --env PATH=/usr/local/bin:/usr/local/sbin:/usr/sbin:/usr/bin --env LANG=C.UTF-8 "$container"
buildah commit --quiet "$container" python:3.13-slim

# pip and cargo trust what this machine trusts, in case it reaches their registries through a proxy.
trusted=/usr/local/share/ca-certificates/machine.crt
buildah copy --quiet "$container" /etc/ssl/certs/ca-certificates.crt $trusted
buildah config --env PIP_CERT=$trusted --env CARGO_HTTP_CAINFO=$trusted "$container"
buildah run "$container" sh -c 'apt-get update -qq && apt-get install -qq --no-install-recommends gcc libc6-dev'
buildah commit --quiet --rm "$container" python:3.13

container=$(buildah from scratch)
local=$(buildah mount "$container")/usr/local
toolchain=$local/rustup/toolchains/machine
mkdir -p "$toolchain" "$local/cargo/bin"
cp -a "$(rustc --print sysroot)/bin" "$(rustc --print sysroot)/lib" "$toolchain"
ln -s /usr/local/rustup/toolchains/machine/bin/cargo /usr/local/rustup/toolchains/machine/bin/rustc "$local/cargo/bin"
buildah commit --quiet --rm "$container" rust:1-slim
rm slim.tar
