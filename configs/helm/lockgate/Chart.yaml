apiVersion: v2
name: lockgate
description: A Redis-protocol proxy that gives locks queues, priorities, fencing tokens and deadlock checks
type: application
# The chart's own version, and the program's.
version: 0.7.0
appVersion: "0.7.0"
