#!/bin/sh
# Install or upgrade this checkout as /usr/local/bin/geo-diloco, with the CPU build of torch.
#
#   PYTHON       Interpreter of Python 3.15. Default: python3.15.
#   TORCH_INDEX  URL of PyTorch's CPU index. Not needed if pip already has or finds that build.
#   EXTRAS       Optional dependencies, such as s3.
set -eu
umask 022

python=${PYTHON:-python3.15}
venv=/usr/local/lib/geo-diloco

fail() {
    echo "error: $1" >&2
    exit 2
}

is_suitable() {
    "$1" -c 'import ensurepip, sys; sys.exit(sys.version_info[:2] != (3, 15))' 2>/dev/null
}

[ "$(id -u)" = 0 ] || fail "installing to $venv needs root; run this script with sudo"
is_suitable "$python" || fail "$python is not Python 3.15 with venv; install python3.15-venv or set PYTHON"
case $("$python" -c 'import os, sys; print(os.path.realpath(sys.executable))') in
/home/* | /root/*) fail "$python is in a home folder, which the services cannot read; set PYTHON to one under /usr" ;;
esac

# An existing environment would keep the interpreter with which it was made.
is_suitable "$venv/bin/python" || "$python" -m venv --clear "$venv"
cd "$(dirname "$0")/.."
# Only torch comes from its index, which may lack the pinned versions of its dependencies.
torch=$(grep '^torch==' constraints.txt)+cpu
"$venv/bin/pip" install --no-cache-dir --no-deps ${TORCH_INDEX:+-i "$TORCH_INDEX"} "$torch" ||
    fail "could not install $torch; set TORCH_INDEX to the URL that PyTorch's Get Started page gives for Linux, pip and CPU"
"$venv/bin/pip" install --no-cache-dir -c constraints.txt ".${EXTRAS:+[$EXTRAS]}"
ln -sf "$venv/bin/geo-diloco" /usr/local/bin/geo-diloco
/usr/local/bin/geo-diloco --version
