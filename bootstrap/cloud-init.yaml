#cloud-config
# A bootstrap on Ubuntu 26.04. Fill in the settings below.
# Do not add invites or passwords: any process on the machine may be able to read user data.
write_files:
  - path: /etc/geo-diloco.env
    permissions: "0600"
    content: |
      # Git URL of your copy of this repository, and optionally a branch, tag or commit.
      SOURCE=
      REVISION=
      # The package index that PyTorch's Get Started page shows for Linux, pip and CPU.
      TORCH_INDEX=
      # Public name or address of this machine.
      ANNOUNCE=
      # Optional: other bootstraps, as http://HOST:31331, separated by commas.
      JOIN=
      # Optional: --relay, for founders and standbys without an open port. Put quotes around several flags.
      BOOTSTRAP_FLAGS=

package_update: true
packages: [ca-certificates, git, python3-venv]

runcmd:
  - |
    set -e
    . /etc/geo-diloco.env
    : "${SOURCE:?set it in the user data}" "${ANNOUNCE:?set it in the user data}"
    git clone -- "$SOURCE" /usr/local/src/geo-diloco
    cd /usr/local/src/geo-diloco
    git checkout "${REVISION:-HEAD}" --
    # Ubuntu's own Python is too old, so uv downloads one to a folder that the services can read.
    python3 -m venv /usr/local/lib/uv-venv
    /usr/local/lib/uv-venv/bin/pip install -c constraints.txt uv
    version=$(cat .python-version)
    UV_PYTHON_BIN_DIR=/usr/local/bin /usr/local/lib/uv-venv/bin/uv python install --install-dir /usr/local/lib/uv "$version"
    PYTHON=$(realpath "/usr/local/bin/python$version") TORCH_INDEX="$TORCH_INDEX" sh bootstrap/install.sh
    cp bootstrap/systemd/*.service /etc/systemd/system/
    systemctl enable --now --no-block geo-diloco-bootstrap
