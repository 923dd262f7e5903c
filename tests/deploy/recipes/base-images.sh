# Makes stand-ins for the three images that deploy/Dockerfile starts from, without a registry: Debian 13 with
# conda-forge's Python, because Debian's is too old, and this machine's Rust. The argument is Debian's mirror.
set -eu
mmdebstrap --quiet --variant=apt --include=passwd,ca-certificates,netbase,tzdata \
    --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/locale/*' trixie slim.tar "$1"
container=$(buildah from scratch)
buildah add --quiet "$container" slim.tar /
# Python has a directory of its own, so that its libraries do not replace Debian's.
python=/usr/local/python
micromamba create --quiet --yes --prefix "$PWD/python" --relocate-prefix $python --channel conda-forge python=3.15
buildah copy --quiet "$container" python $python
buildah config --env PATH=/usr/local/bin:/usr/local/sbin:/usr/sbin:/usr/bin:$python/bin --env LANG=C.UTF-8 "$container"
# The image's user cannot write bytecode there, and compiling at each start takes long in the emulator.
buildah run "$container" python -m compileall -q $python/lib/python3.15
buildah commit --quiet "$container" python:3.15-slim

# pip and cargo trust what this machine trusts, in case it reaches their registries through a proxy.
trusted=/usr/local/share/ca-certificates/machine.crt
buildah copy --quiet "$container" /etc/ssl/certs/ca-certificates.crt $trusted
buildah config --env PIP_CERT=$trusted --env CARGO_HTTP_CAINFO=$trusted "$container"
buildah run "$container" sh -c 'apt-get update -qq && apt-get install -qq --no-install-recommends gcc libc6-dev'
buildah commit --quiet --rm "$container" python:3.15

container=$(buildah from scratch)
local=$(buildah mount "$container")/usr/local
toolchain=$local/rustup/toolchains/machine
mkdir -p "$toolchain" "$local/cargo/bin"
cp -a "$(rustc --print sysroot)/bin" "$(rustc --print sysroot)/lib" "$toolchain"
ln -s /usr/local/rustup/toolchains/machine/bin/cargo /usr/local/rustup/toolchains/machine/bin/rustc "$local/cargo/bin"
buildah commit --quiet --rm "$container" rust:1.100-slim
rm -r slim.tar python
