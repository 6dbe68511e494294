#!/usr/bin/env bash
# check.sh PROGRAMS DIR [CHECK...]: lints the dashboard and its browser tests, and runs the tests.
#
# PROGRAMS is the folder in which Cargo has built `quorate` and the example `overview`. The tools
# and the screenshots go into DIR. Needs `chromium`, pip and Node.js 26.
set -euo pipefail
programs=$(realpath "$1")
dir=$(realpath -m "$2")
cd "$(dirname "$0")"

python_tools=(playwright==1.66.1 mypy==2.5.0)
node_tools=(typescript@7.1.2 @biomejs/biome@2.6.13)
tools=$dir/tools
versions="${python_tools[*]} ${node_tools[*]}"
if [[ ! -e $tools/installed || $(<"$tools/installed") != "$versions" ]]; then
  rm -rf "$tools"
  python3 -m pip -q --disable-pip-version-check install --target "$tools/python" "${python_tools[@]}"
  npm install --silent --ignore-scripts --prefix "$tools/node" "${node_tools[@]}"
  echo "$versions" >"$tools/installed"
fi
export PYTHONPATH=$tools/python PATH=$tools/python/bin:$tools/node/node_modules/.bin:$PATH

biome lint --error-on-warnings ../src/http/overview.{js,css}
tsc --noEmit --allowJs --checkJs --strict --target es2023 --lib es2023,dom ../src/http/overview.js
mypy --strict --cache-dir "$tools/mypy" dashboard.py
python3 dashboard.py "$programs/examples/overview" "$programs/quorate" "$dir" "${@:3}"
