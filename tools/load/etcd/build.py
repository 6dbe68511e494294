#!/usr/bin/env python3
"""build.py FOLDER: builds the Go program in FOLDER, and prints its path.

The compiler and etcd 3.5 come from the packages of Debian 13, which are unpacked into FOLDER. The
machine needs apt with a Debian mirror, but may run another version of Debian.
"""

import os
import shutil
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.dont_write_bytecode = True
sys.path.append(str(HERE.parents[2] / "crates/quorate-etcd/interop"))
from packages import debian, run

GO = "1.24"
PACKAGES = [f"golang-{GO}-go", f"golang-{GO}-src", "golang-github-hdrhistogram-hdrhistogram-go-dev"]

folder = Path(sys.argv[1]).resolve()
tree = debian(folder, "trixie", PACKAGES, go_libraries_of="golang-etcd-server-dev")
source, go = folder / "src/etcd-load", tree / f"usr/lib/go-{GO}"
shutil.rmtree(source, ignore_errors=True)
shutil.copytree(HERE, source)
# Without modules, Go resolves import paths with a version, such as /v3, only beside this file.
(source / "go.mod").write_text("module etcd-load\n")
environment = dict(os.environ, GOROOT=str(go), GOPATH=f"{folder}:{tree}/usr/share/gocode",
                   GOCACHE=str(folder / "build"), GO111MODULE="off", GOTOOLCHAIN="local",
                   CGO_ENABLED="0")
run(go / "bin/go", "build", f"-gcflags=-lang=go{GO}", "-o", folder / "etcd-load", ".", cwd=source,
    env=environment)
print(folder / "etcd-load")
