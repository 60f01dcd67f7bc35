apiVersion: v2
name: pontoon
description: A multi-Raft server that hosts thousands of etcd keyspaces
type: application
version: 0.5.0
appVersion: "0.5.0"
# The preStop sleep action is enabled by default from this version on.
kubeVersion: ">=1.30.0-0"
