# Publishes the version of a tag. RELEASING.md lists what the owner must set up first.
name: Release
on:
  push:
    tags: ["v[0-9]*"]
permissions:
  contents: read
jobs:
  # Runs the code of other projects, so it has no right to upload.
  build:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: .ci/packages version "$GITHUB_REF_NAME"
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: .ci/packages build
      - run: .ci/packages start
      - run: .ci/packages image raftkv:local
      - run: docker save --output "$RUNNER_TEMP/image.tar" raftkv:local
      - uses: actions/upload-artifact@v7
        with:
          name: distributions
          path: dist
          if-no-files-found: error
      - uses: actions/upload-artifact@v7
        with:
          name: image
          path: ${{ runner.temp }}/image.tar
          if-no-files-found: error
      - run: .ci/packages bundles
      - uses: actions/upload-artifact@v7
        with:
          name: bundles
          path: dist/bundles
          if-no-files-found: error

  # A job for each name, so that a failed upload can be repeated alone.
  distribution:
    needs: build
    runs-on: ubuntu-latest
    timeout-minutes: 10
    strategy:
      fail-fast: false
      matrix:
        name: [raftkv, raftkv-client]
    environment: pypi-${{ matrix.name }}
    permissions:
      id-token: write # for trusted publishing
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: distributions
          path: dist
      - uses: pypa/gh-action-pypi-publish@release/v1
        with:
          packages-dir: dist/${{ matrix.name }}

  image:
    needs: distribution # the index refuses to replace a version, and the registry does not
    runs-on: ubuntu-latest
    timeout-minutes: 10
    permissions:
      packages: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: image
      - env:
          TOKEN: ${{ github.token }}
        run: |
          name="ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}"
          docker load --input image.tar
          docker tag raftkv:local "$name"
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          docker push "$name"
