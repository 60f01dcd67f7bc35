// Replaces the file of etcd's integration suite that starts embedded servers. Each member is a Pontoon store instead.
// The names and signatures are those that the suite calls.

package integration

import (
	"context"
	"errors"
	"fmt"
	"math/rand"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/client/pkg/v3/testutil"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3rpc"

	"pontoon/stores"
)

const (
	RequestWaitTimeout = 5 * time.Second
	// The suite's election timeout is 10 ticks, which separate processes miss on a busy machine.
	tickDuration  = 10 * time.Millisecond
	electionTicks = 30
	// Pontoon has one kind of token, so it ignores ClusterConfig.AuthToken.
	defaultTokenJWT = "jwt"
	// Pontoon's smallest quota. A test that asks for less gets this one.
	quotaBytesMin = 2 << 20
)

var (
	TestTLSInfo          = fixture("../fixtures", "server")
	testTLSInfoIP        = fixture("../fixtures", "server-ip")
	testTLSInfoExpired   = fixture("fixtures-expired", "server")
	testTLSInfoExpiredIP = fixture("fixtures-expired", "server-ip")
)

func fixture(directory, name string) transport.TLSInfo {
	path := func(file string) string { return MustAbsPath(directory + "/" + file) }
	return transport.TLSInfo{CertFile: path(name + ".crt"), KeyFile: path(name + ".key.insecure"), TrustedCAFile: path("ca.crt"), ClientCertAuth: true}
}

func check(t testutil.TB, err error) {
	if err != nil {
		t.Helper()
		t.Fatal(err)
	}
}

type ClusterConfig struct {
	Size                                               int
	ClientTLS, PeerTLS                                 *transport.TLSInfo
	QuotaBackendBytes                                  int64
	MaxTxnOps, MaxRequestBytes                         uint
	WatchProgressNotifyInterval                        time.Duration
	ClientMaxCallSendMsgSize, ClientMaxCallRecvMsgSize int
	SkipCreatingClient, UseBridge                      bool

	// The remaining settings have no counterpart in Pontoon.
	AuthToken                                                       string
	SnapshotCount, SnapshotCatchUpEntries                           uint64
	GRPCKeepAliveMinTime, LeaseCheckpointInterval, CorruptCheckTime time.Duration
	UseGRPC, UseIP, EnableLeaseCheckpoint, LeaseCheckpointPersist   bool
}

// flags translates the settings that all stores share.
func (cfg *ClusterConfig) flags() (flags []string) {
	// No test in the layout Forwarded causes an election, so those keep the default timeout.
	if stores.ChosenLayout() != stores.Forwarded {
		flags = append(flags, fmt.Sprint("--election-timeout=", electionTicks*tickDuration))
	}
	if cfg.MaxTxnOps != 0 {
		flags = append(flags, fmt.Sprint("--max-txn-ops=", cfg.MaxTxnOps))
	}
	if cfg.MaxRequestBytes != 0 {
		flags = append(flags, fmt.Sprint("--max-request-bytes=", cfg.MaxRequestBytes))
	}
	if cfg.QuotaBackendBytes != 0 {
		flags = append(flags, fmt.Sprint("--quota-backend-bytes=", max(cfg.QuotaBackendBytes, quotaBytesMin)))
	}
	progress := cfg.WatchProgressNotifyInterval
	if progress == 0 {
		// Some tests set the interval in this variable of etcd's server.
		progress = v3rpc.GetProgressReportInterval()
	}
	return append(flags, fmt.Sprintf("--watch-progress-interval=%dms", progress.Milliseconds()))
}

type cluster struct {
	Members []*member

	cfg    *ClusterConfig
	stores []*stores.Store
	// links has the link of each ordered pair of the initial stores.
	links map[[2]*stores.Store]*stores.Link
}

func NewClusterByConfig(t testutil.TB, cfg *ClusterConfig) *cluster {
	c := &cluster{cfg: cfg, links: map[[2]*stores.Store]*stores.Link{}}
	for range cfg.Size {
		c.newStore(t)
	}
	if stores.ChosenLayout() == stores.Forwarded {
		c.newStore(t)
		return c
	}
	for _, from := range c.stores {
		for _, to := range c.stores {
			if from != to {
				link, err := stores.NewLink(from, to)
				check(t, err)
				t.Cleanup(link.Close)
				c.links[[2]*stores.Store{from, to}] = link
			}
		}
	}
	return c
}

func (c *cluster) newStore(t testutil.TB) *stores.Store {
	store, err := stores.New(fmt.Sprint("m", len(c.stores)), t.TempDir(), c.cfg.ClientTLS, c.cfg.PeerTLS)
	check(t, err)
	store.Flags = append(store.Flags, c.cfg.flags()...)
	c.stores = append(c.stores, store)
	t.Cleanup(store.Kill)
	return store
}

// Launch starts the stores. In the layout Forwarded, the even members stand for the store without a replica.
func (c *cluster) Launch(t testutil.TB) {
	check(t, stores.Bootstrap(c.stores))
	for i, store := range c.stores[:c.cfg.Size] {
		if stores.ChosenLayout() == stores.Forwarded && i%2 == 0 {
			store = c.stores[c.cfg.Size]
		}
		m := c.newMember(store)
		check(t, m.openBridge())
		check(t, stores.Until(func() error {
			status, err := store.Status()
			m.id = status.Header.MemberID
			return err
		}))
	}
}

func (c *cluster) Terminate(testutil.TB) {
	for _, m := range c.Members {
		m.Stop(nil)
	}
	for _, store := range c.stores {
		store.Kill()
	}
	for _, link := range c.links {
		link.Close()
	}
}

func running(members []*member) []*member {
	return slices.DeleteFunc(slices.Clone(members), func(m *member) bool { return !m.store.IsRunning() })
}

func (c *cluster) WaitLeader(t testutil.TB) int { return c.waitLeader(t, c.Members) }

// waitLeader waits until the running members agree on a leader among them that serves reads, and returns its index.
func (c *cluster) waitLeader(t testutil.TB, members []*member) (index int) {
	check(t, stores.Until(func() error {
		var leaders []uint64
		for _, m := range running(members) {
			leaders = append(leaders, m.leader())
		}
		if leaders = slices.Compact(leaders); len(leaders) == 1 {
			if index = slices.IndexFunc(members, func(m *member) bool { return m.id == leaders[0] }); index >= 0 {
				return members[index].store.Read()
			}
		}
		return fmt.Errorf("the members report the leaders %x", leaders)
	}))
	return index
}

func (c *cluster) WaitNoLeader() { c.waitNoLeader(c.Members) }

func (c *cluster) waitNoLeader(members []*member) {
	err := stores.Until(func() error {
		for _, m := range running(members) {
			if status, err := m.store.Status(); err != nil || status.Leader != 0 {
				return errors.Join(err, fmt.Errorf("%s still reports the leader %x", m.store.Name, status.Leader))
			}
		}
		return nil
	})
	if err != nil {
		panic(err)
	}
}

// clusterMustProgress writes a key through the first member, and waits until every member has applied the write.
func clusterMustProgress(t testutil.TB, members []*member) {
	const key = `{"key": "cHJvZ3Jlc3M=", "serializable": true}`
	check(t, stores.Until(func() error { return members[0].store.Call("kv/put", `{"key": "cHJvZ3Jlc3M="}`, &struct{}{}) }))
	for _, m := range members {
		check(t, stores.Until(func() error {
			var found struct{ Kvs []any }
			if err := m.store.Call("kv/range", key, &found); err != nil || len(found.Kvs) == 1 {
				return err
			}
			return fmt.Errorf("%s has not applied the write", m.store.Name)
		}))
	}
}

type ClusterV3 struct {
	*cluster
	// clients has a client of each member. Terminate closes those that are not nil.
	clients []*clientv3.Client
	// ownClients are further clients that Terminate closes.
	ownClients []*clientv3.Client
}

func NewClusterV3(t testutil.TB, cfg *ClusterConfig) *ClusterV3 {
	c := &ClusterV3{cluster: NewClusterByConfig(t, cfg)}
	c.Launch(t)
	if !cfg.SkipCreatingClient {
		for _, m := range c.Members {
			client, err := NewClientV3(m)
			check(t, err)
			c.clients = append(c.clients, client)
		}
	}
	return c
}

func (c *ClusterV3) Terminate(t testutil.TB) {
	for _, client := range slices.Concat(c.clients, c.ownClients) {
		if client != nil {
			client.Close()
		}
	}
	c.cluster.Terminate(t)
}

func (c *ClusterV3) Client(i int) *clientv3.Client { return c.clients[i] }

func (c *ClusterV3) RandClient() *clientv3.Client { return c.Client(rand.Intn(len(c.clients))) }

func (c *ClusterV3) TakeClient(i int) { c.clients[i] = nil }

func (c *ClusterV3) NewClientV3(i int) (*clientv3.Client, error) { return NewClientV3(c.Members[i]) }

// ClusterClient returns a client that has the endpoints of all members.
func (c *ClusterV3) ClusterClient() (*clientv3.Client, error) {
	var endpoints []string
	for _, m := range c.Members {
		endpoints = append(endpoints, m.grpcURL)
	}
	client, err := c.Members[0].dial(endpoints)
	c.ownClients = append(c.ownClients, client)
	return client, err
}

func (c *ClusterV3) GetLearnerMembers() ([]*pb.Member, error) {
	listed, err := c.Client(0).MemberList(context.Background())
	if err != nil {
		return nil, err
	}
	return slices.DeleteFunc(listed.Members, func(m *pb.Member) bool { return !m.IsLearner }), nil
}

// MustNewMember prepares the store of a member that the test has added.
func (c *ClusterV3) MustNewMember(t testutil.TB, added *clientv3.MemberAddResponse) *member {
	store := c.newStore(t)
	store.Peer = added.Member.PeerURLs[0][len("http://"):]
	peers := store.Name + "=" + store.Peer
	for _, m := range c.Members {
		peers += "," + m.store.Name + "=" + m.store.Peer
	}
	store.Flags = append(store.Flags, "--initial-cluster-state=existing", "--initial-cluster="+peers)
	m := c.newMember(store)
	m.id = added.Member.ID
	return m
}

func (c *ClusterV3) AddAndLaunchLearnerMember(t testutil.TB) {
	added, err := c.Client(0).MemberAddAsLearner(context.Background(), []string{"http://" + stores.NewAddress()})
	check(t, err)
	m := c.MustNewMember(t, added)
	check(t, m.Launch())
	<-m.ReadyNotify()
}

func (c *ClusterV3) AddMember(testutil.TB) { panic(errInternal) }

func (c *ClusterV3) RemoveMember(testutil.TB, uint64) { panic(errInternal) }

// clientFactory returns a function that connects a new client to one of the members, and appends it to `clients`.
func clientFactory(t testutil.TB, members []*member, clients *[]*clientv3.Client) func() *clientv3.Client {
	var mutex sync.Mutex
	return func() *clientv3.Client {
		client, err := NewClientV3(members[rand.Intn(len(members))])
		check(t, err)
		mutex.Lock()
		defer mutex.Unlock()
		*clients = append(*clients, client)
		return client
	}
}

func MakeSingleNodeClients(t testutil.TB, c *ClusterV3, clients *[]*clientv3.Client) func() *clientv3.Client {
	return clientFactory(t, c.Members[:1], clients)
}

func MakeMultiNodeClients(t testutil.TB, c *ClusterV3, clients *[]*clientv3.Client) func() *clientv3.Client {
	return clientFactory(t, c.Members, clients)
}

func CloseClients(t testutil.TB, clients []*clientv3.Client) {
	for _, client := range clients {
		check(t, client.Close())
	}
}

func WaitClientV3(t testutil.TB, kv clientv3.KV) {
	check(t, stores.Until(func() error {
		ctx, cancel := context.WithTimeout(context.Background(), RequestWaitTimeout)
		defer cancel()
		_, err := kv.Get(ctx, "ready")
		return err
	}))
}

// grpcAPI has the fields in the order in which the suite's toGRPC fills them.
type grpcAPI struct {
	Cluster     pb.ClusterClient
	KV          pb.KVClient
	Lease       pb.LeaseClient
	Watch       pb.WatchClient
	Maintenance pb.MaintenanceClient
	Auth        pb.AuthClient
	Lock        v3lockpb.LockClient
	Election    v3electionpb.ElectionClient
}
