"""A build backend that generates the gRPC stubs and then delegates to setuptools.

The stubs are not checked in. A source distribution includes them, because the `.proto` files are outside this directory.
Run this file as a script to generate the stubs without building.
"""

from __future__ import annotations

import pathlib
import subprocess
import sys
from typing import Any

from setuptools import build_meta

_HERE = pathlib.Path(__file__).resolve().parent
_DEFINITION = _HERE.parent.parent / "proto"
_FILES = ("coffer/v1/files.proto", "coffer/v1/peers.proto", "coffer/v1/permissions.proto")

Config = dict[str, Any] | None


def generate() -> None:
    """Generates `coffer/v1`. A source distribution has no `.proto` files and already contains the result."""
    if not (_DEFINITION / _FILES[0]).is_file():
        if not (_HERE / "coffer/v1/files_pb2.py").is_file():
            sys.exit(f"cannot find the .proto files in {_DEFINITION}; build from a full checkout")
        return
    (_HERE / "coffer/v1").mkdir(parents=True, exist_ok=True)
    outputs = [f"--{kind}_out={_HERE}" for kind in ("python", "pyi", "grpc_python")]
    command = [sys.executable, "-m", "grpc_tools.protoc", f"--proto_path={_DEFINITION}"]
    subprocess.run([*command, *outputs, *_FILES], check=True)


def get_requires_for_build_wheel(config_settings: Config = None) -> list[str]:
    """No requirements beyond those in pyproject.toml."""
    return []


def get_requires_for_build_sdist(config_settings: Config = None) -> list[str]:
    """No requirements beyond those in pyproject.toml."""
    return []


def get_requires_for_build_editable(config_settings: Config = None) -> list[str]:
    """No requirements beyond those in pyproject.toml."""
    return []


def build_wheel(
    wheel_directory: str, config_settings: Config = None, metadata_directory: str | None = None
) -> str:
    """Builds a wheel and returns its file name."""
    generate()
    return str(build_meta.build_wheel(wheel_directory, config_settings, metadata_directory))


def build_editable(
    wheel_directory: str, config_settings: Config = None, metadata_directory: str | None = None
) -> str:
    """Builds an editable wheel and returns its file name."""
    generate()
    return str(build_meta.build_editable(wheel_directory, config_settings, metadata_directory))


def build_sdist(sdist_directory: str, config_settings: Config = None) -> str:
    """Builds a source distribution and returns its file name."""
    generate()
    return str(build_meta.build_sdist(sdist_directory, config_settings))


if __name__ == "__main__":
    generate()
