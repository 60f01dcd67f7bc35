// Package testserver replaces the package of Kubernetes that starts an embedded etcd. It starts Pontoon stores instead.
package testserver

import (
	"fmt"
	"testing"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap"
	storagetesting "k8s.io/apiserver/pkg/storage/testing"

	"pontoon/stores"
)

// Three stores hold the keyspace's replicas, and the client uses the fourth.
const storeCount = 4

// NewTestConfig returns settings that a test may change. RunEtcd applies those for client TLS and progress notifications.
func NewTestConfig(testing.TB) *embed.Config {
	return embed.NewConfig()
}

// RunEtcd starts a cluster that ends with the test, and returns a client whose calls are forwarded.
func RunEtcd(t testing.TB, settings *embed.Config) *kubernetes.Client {
	t.Helper()
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	if settings == nil {
		settings = NewTestConfig(t)
	}
	config := clientv3.Config{Logger: zap.NewNop()}
	var clientTLS *transport.TLSInfo
	var err error
	if !settings.ClientTLSInfo.Empty() {
		clientTLS = &settings.ClientTLSInfo
		config.TLS, err = clientTLS.ClientConfig()
		check(err)
	}
	cluster := make([]*stores.Store, storeCount)
	for i := range cluster {
		cluster[i], err = stores.New(fmt.Sprint("n", i), t.TempDir(), clientTLS, nil)
		check(err)
		t.Cleanup(cluster[i].Kill)
		if interval := settings.ExperimentalWatchProgressNotifyInterval; interval != 0 {
			cluster[i].Flags = append(cluster[i].Flags, fmt.Sprintf("--watch-progress-interval=%dms", interval.Milliseconds()))
		}
	}
	check(stores.Bootstrap(cluster))

	forwarder := cluster[storeCount-1]
	config.Endpoints = []string{forwarder.URL(forwarder.Client)}
	client, err := kubernetes.New(config)
	check(err)
	t.Cleanup(func() { client.Close() })
	// The tests count reads through these recorders.
	client.KV, client.Kubernetes = storagetesting.NewKVRecorder(client.KV), storagetesting.NewKubernetesRecorder(client.Kubernetes)
	return client
}
