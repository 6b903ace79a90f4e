#!/bin/sh
# Starts the Java driver. scripts/build-drivers.sh copies this file beside the JAR, as lock-driver.
#
# Tests are short and share few cores, so the JVM uses only its quick compiler and its single-threaded collector.
# Its own warnings would go to stdout, which is for replies.
exec java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Xms128m -Xmx512m -XX:-UsePerfData \
    -Xlog:disable -Xlog:all=warning:stderr -Dorg.slf4j.simpleLogger.defaultLogLevel=warn \
    -jar "$(dirname "$0")/lock-driver.jar" "$@"
