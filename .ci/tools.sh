# Installs the programs that some tests need. Without one of them, its tests skip.

install_debian() {
  [ "$(id -u)" -eq 0 ] && command -v apt-get >/dev/null && apt-get update -qq &&
    DEBIAN_FRONTEND=noninteractive apt-get install -qq --yes --no-install-recommends "$@"
}

# Installs the Debian package $2 if the program $1 is missing. If that fails, it prints $3, which says what goes untested.
need() {
  if command -v "$1" >/dev/null; then return; fi
  if install_debian "$2"; then return; fi
  echo "$1 is missing, and could not be installed: $3" >&2
}

# Programs that Debian lacks, or has in an older version; conda-forge has them.
PATH=$PATH:$PWD/.venv/helm/bin:$PWD/.venv/rclone/bin:$PWD/.venv/docker-compose/bin
need_conda() {
  if command -v "$1" >/dev/null || ! command -v micromamba >/dev/null; then return; fi
  micromamba create --quiet --yes --prefix ".venv/$1" --channel conda-forge "$2" || echo "$1 could not be installed: $3" >&2
}

install_tools() {
  need ip iproute2 "networks that part and lose packets will not be tested"
  need iptables iptables "networks that part and lose packets will not be tested"
  need strace strace "system calls will not be counted, nor Ray's connections traced"
  need chromium chromium "the console and the report will not be tested in a browser"
  need bwrap bubblewrap "the sandbox of approved code will not be tested"
  need age age "encrypted files will not be checked with a second implementation"
  need nginx nginx "the tunnel will not be tested behind an ingress"
  need wrk wrk "the benchmark of a gateway's check-ins will not be tested"
  need promtool prometheus "the alerts will not be tested"
  need systemd-analyze systemd "the systemd units will not be verified"
  # The tests start a server of their own; Debian's package would start one too.
  if [ "$(id -u)" -eq 0 ] && [ -d /etc/apt ] && [ ! -e /etc/postgresql-common/createcluster.conf ]; then
    mkdir -p /etc/postgresql-common && echo "create_main_cluster = false" >/etc/postgresql-common/createcluster.conf
  fi
  need pg_ctlcluster postgresql "the hub's store will not be tested with PostgreSQL"
  need /usr/sbin/mariadbd mariadb-server-core "SQL sources will not be tested with MariaDB" # this package has no service

  need Rscript r-base-core "statistics will not be compared with R"
  local r_packages=(r-cran-{brglm2,jsonlite,lme4,lmtest,mass,mclust,metafor,multcomp,proc,sandwich,survey,survival})
  if command -v Rscript >/dev/null && ! dpkg --status "${r_packages[@]}" >/dev/null 2>&1; then
    install_debian "${r_packages[@]}" || echo "R's packages could not be installed: statistics will not be compared with R" >&2
  fi

  need_conda helm kubernetes-helm "the chart will not be tested"
  need_conda docker-compose docker-compose "the compose file will not be started"
  need_conda rclone rclone "large messages in S3 will not be tested"

  if ! { command -v npm >/dev/null && npm ci --silent --prefix examples/typescript; }; then
    echo "the packages of examples/typescript could not be installed: the node in TypeScript will not be tested" >&2
  fi

  if ! { command -v npm >/dev/null && npm ci --silent --prefix tests/console/oidc_provider; }; then
    echo "oidc-provider could not be installed: single sign-on will not be tested with a real provider" >&2
  fi

  # The live tests against earlier releases take their source from the history.
  if [ "$(git rev-parse --is-shallow-repository)" = true ]; then
    git fetch --quiet --unshallow || echo "the clone is shallow: nodes and hubs of earlier releases will not be tested" >&2
  fi
}

install_windows_tools() {
  need wine wine "Windows clients cannot be tested"
  need /usr/lib/wine/wine64 wine64 "Windows clients cannot be tested"
  need x86_64-w64-mingw32-gcc gcc-mingw-w64-x86-64-win32 "Windows clients cannot be tested"
}
