# Builds the files of a release: the source distribution, a wheel with the native engine for each system, and a wheel
# without it for all others. For a tag, it attaches them to a draft release on GitHub. It uploads nothing to PyPI.
name: release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  source:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Compare the tag with the version
        if: github.ref_type == 'tag'
        run: grep --fixed-strings "\"${GITHUB_REF_NAME#v}\"" rpcnet/_version.py
      - run: pipx run --python python build
        env:
          RPCNET_BUILD_ENGINE: "off"
      - uses: actions/upload-artifact@v4
        with:
          name: source
          path: dist/

  wheel:
    strategy:
      fail-fast: false
      matrix:
        include:  # each on its own processor, because the build loads the engine to check it
          - { system: manylinux_x86_64, runner: ubuntu-24.04 }
          - { system: musllinux_x86_64, runner: ubuntu-24.04 }
          - { system: manylinux_aarch64, runner: ubuntu-24.04-arm }
          - { system: musllinux_aarch64, runner: ubuntu-24.04-arm }
          - { system: macosx_x86_64, runner: macos-15-intel }
          - { system: macosx_arm64, runner: macos-15 }
          - { system: win_amd64, runner: windows-2025 }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup update stable --no-self-update  # the runner's Rust may be older than the engine needs
      - name: Build the wheel, and run the README's example on its engine
        run: pipx run cibuildwheel==4.4.0 --only cp314-${{ matrix.system }} --config-file .github/cibuildwheel.toml
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.system }}
          path: wheelhouse/*.whl

  draft:
    if: github.ref_type == 'tag'
    needs: [source, wheel]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          path: dist
          merge-multiple: true
      - run: gh release create "$GITHUB_REF_NAME" dist/* --draft --verify-tag --notes "See CHANGELOG.md."
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
