# The steps that .ci/run and .ci/full share. Each of the two defines `step TIMEOUT TARGET...`, which calls make.
source .ci/tools.sh

export PYTHONUNBUFFERED=1 OMP_NUM_THREADS=1
# The installers compile nothing here, so without a bytecode cache every command would compile all that it imports.
unset PYTHONDONTWRITEBYTECODE

# The variable names one folder, so that folder links to both the data sets and the studies.
if [ -z "${HANSA_PUBLIC_DATA:-}" ] && [ -d ../shared/data ]; then
  export HANSA_PUBLIC_DATA=$PWD/.venv/public-data
  mkdir -p "$HANSA_PUBLIC_DATA"
  ln -sf "$PWD"/../shared/{data,studies}/*/ "$HANSA_PUBLIC_DATA"
fi

# Installing keeps at most one core busy, so these steps overlap. The timeouts, in seconds, only catch hangs: each is
# several times what the step takes on a slow machine.
install_tools </dev/null &
tools=$!
step 600 demo # first, while .venv holds only what a user installs
step 1800 smoke install
wait "$tools"

if command -v npm >/dev/null; then
  sdk=sdk
else
  sdk=
  echo "npm is missing: the TypeScript SDK will not be tested" >&2
fi

step 1800 check packaging $sdk # before the slow tests, one of which reuses mypy's cache
step 1800 test
