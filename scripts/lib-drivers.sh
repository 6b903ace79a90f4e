# shellcheck shell=bash
# The Java and Go toolchains, for the scripts that build and lint the drivers.
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

JAVA_DRIVER=tests/clients/java
GO_DRIVER=tests/clients/go
DRIVERS=$(realpath -m "${CARGO_TARGET_DIR:-target}/drivers")

need_maven() {
    have javac || apt_install default-jdk-headless
    have mvn || apt_install maven
}

# maven output goal…: runs these goals on the Java driver, and builds in the folder `output`. --quiet would hide what PMD finds.
maven() {
    MAVEN_OPTS="-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Dorg.slf4j.simpleLogger.defaultLogLevel=warn ${MAVEN_OPTS:-}" \
        mvn --batch-mode --strict-checksums --file "$JAVA_DRIVER/pom.xml" -Doutput="$1" "${@:2}" >&2
}

# Go 1.21 and later can fetch the version that go.mod asks for. Earlier ones do not know -C or this go.mod.
have_go() {
    have go && go -C "$GO_DRIVER" list -m >/dev/null 2>&1
}

# Go comes from conda-forge if micromamba is there, because Debian 12's is too old.
need_go() {
    local prefix=$DRIVERS/go-toolchain
    export GOTOOLCHAIN=auto CGO_ENABLED=0
    [ ! -d "$prefix" ] || PATH="$prefix/bin:$PATH"
    have_go && return
    if have micromamba; then
        say "installing Go …"
        conda_install "$prefix" "go-nocgo>=$(sed -n 's/^go //p' "$GO_DRIVER/go.mod")"
        PATH="$prefix/bin:$PATH"
    else
        have go || apt_install golang-go
    fi
    have_go || die "no Go here can build $GO_DRIVER: install the version in its go.mod, or micromamba, then try again"
}
