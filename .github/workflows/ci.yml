name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: |
            3.11
            3.12
            3.13.0
            3.14
      - name: Free disk space for six TensorFlow environments
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - run: .ci/run
