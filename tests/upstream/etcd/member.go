// A member of etcd's integration suite, backed by a Pontoon store.

package integration

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/client/pkg/v3/testutil"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	"go.etcd.io/etcd/client/pkg/v3/types"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/config"
	"go.uber.org/zap"
	"google.golang.org/grpc"

	"pontoon/stores"
)

// errInternal ends the methods that exist only so that the omitted tests of differences.toml compile.
var errInternal = errors.New("this test needs etcd's internals")

type member struct {
	// Tests read the peer URL and the timeouts from ServerConfig, and set the quota for the next start.
	config.ServerConfig
	ClientTLSInfo *transport.TLSInfo
	DialOptions   []grpc.DialOption

	s       server
	grpcURL string

	id            uint64
	cluster       *cluster
	store         *stores.Store
	bridge        *bridge
	bridgeAddress string
}

func (c *cluster) newMember(store *stores.Store) *member {
	m := &member{cluster: c, store: store, ClientTLSInfo: c.cfg.ClientTLS, grpcURL: store.URL(store.Client)}
	m.s = server{m}
	m.Name, m.DataDir, m.PeerURLs = store.Name, store.DataDir, types.MustNewURLs([]string{"http://" + store.Peer})
	m.ElectionTicks, m.TickMs = electionTicks, uint(tickDuration.Milliseconds())
	if c.cfg.UseBridge {
		m.bridgeAddress = stores.NewAddress()
		m.grpcURL = store.URL(m.bridgeAddress)
	}
	c.Members = append(c.Members, m)
	return m
}

func (m *member) ID() types.ID { return types.ID(m.id) }

func (m *member) GRPCURL() string { return m.grpcURL }

func (m *member) URL() string { return m.grpcURL }

func (m *member) Bridge() *bridge { return m.bridge }

func (m *member) ElectionTimeout() time.Duration { return electionTicks * tickDuration }

func (m *member) StopNotify() <-chan struct{} { return m.store.Exited() }

// tcpDialer connects the suite's bridge, a proxy that can drop a client's connections, to a store.
type tcpDialer string

func (address tcpDialer) Dial() (net.Conn, error) { return net.Dial("tcp", string(address)) }

func (m *member) openBridge() error {
	if m.bridgeAddress == "" {
		return nil
	}
	listener, err := net.Listen("tcp", m.bridgeAddress)
	if err == nil {
		m.bridge, err = newBridge(tcpDialer(m.store.Client), listener)
	}
	return err
}

func (m *member) Launch() error {
	if m.QuotaBackendBytes != 0 {
		m.store.Flags = append(m.store.Flags, fmt.Sprint("--quota-backend-bytes=", m.QuotaBackendBytes))
		m.QuotaBackendBytes = 0
	}
	if err := m.store.Start(); err != nil {
		return err
	}
	return m.openBridge()
}

// Restart also fails the test on an error, because most tests ignore the result.
func (m *member) Restart(t testutil.TB) error {
	err := m.Launch()
	if err != nil {
		t.Error(err)
	}
	return err
}

func (m *member) Stop(testutil.TB) {
	if m.bridge != nil {
		m.bridge.Close()
		m.bridge = nil
	}
	m.store.Kill()
}

func (m *member) Terminate(t testutil.TB) { m.Stop(t) }

// WaitStarted waits until the store serves serializable reads, for which it needs no quorum.
func (m *member) WaitStarted(t testutil.TB) {
	check(t, stores.Until(func() error { return m.store.Call("kv/range", `{"key": "AA==", "serializable": true}`, &struct{}{}) }))
}

func (m *member) WaitOK(t testutil.TB) { check(t, stores.Until(m.store.Read)) }

// ReadyNotify waits until the store serves reads, and returns a closed channel.
func (m *member) ReadyNotify() <-chan struct{} {
	if err := stores.Until(m.store.Read); err != nil {
		panic(err)
	}
	ready := make(chan struct{})
	close(ready)
	return ready
}

// leader returns the id of the leader that this member knows, or 0.
func (m *member) leader() uint64 {
	status, _ := m.store.Status()
	return status.Leader
}

// checkLeaderTransition waits until the member knows another leader, and returns its id.
func checkLeaderTransition(m *member, previous uint64) uint64 {
	for m.store.IsRunning() {
		if leader := m.leader(); leader != 0 && leader != previous {
			return leader
		}
		time.Sleep(tickDuration)
	}
	return 0
}

func (m *member) setPartitioned(others []*member, isCut bool) {
	for _, other := range others {
		if other != m {
			m.cluster.links[[2]*stores.Store{m.store, other.store}].SetCut(isCut)
			m.cluster.links[[2]*stores.Store{other.store, m.store}].SetCut(isCut)
		}
	}
}

func (m *member) InjectPartition(_ testutil.TB, others ...*member) { m.setPartitioned(others, true) }

func (m *member) RecoverPartition(_ testutil.TB, others ...*member) { m.setPartitioned(others, false) }

func (m *member) Pause() { m.setPartitioned(m.cluster.Members, true) }

func (m *member) Resume() { m.setPartitioned(m.cluster.Members, false) }

// Metric returns the value of the keyspace's metric that has this name and all these labels.
func (m *member) Metric(name string, labels ...string) (string, error) {
	response, err := m.store.Request(http.MethodGet, "/metrics/keyspace", "")
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	page, err := io.ReadAll(response.Body)
	if err != nil {
		return "", err
	}
	for line := range strings.Lines(string(page)) {
		lacks := func(label string) bool { return !strings.Contains(line, label) }
		if strings.HasPrefix(line, name) && !slices.ContainsFunc(labels, lacks) {
			// Tests compare the text, and expect no fraction in a whole number.
			return strings.TrimSuffix(strings.TrimSpace(line[strings.LastIndex(line, " "):]), ".0"), nil
		}
	}
	return "", fmt.Errorf("the store has no metric %s", name)
}

func NewClientV3(m *member) (*clientv3.Client, error) { return m.dial([]string{m.grpcURL}) }

// dial connects a client with this member's settings, and waits for the connection.
func (m *member) dial(endpoints []string) (client *clientv3.Client, err error) {
	settings := clientv3.Config{Endpoints: endpoints, DialTimeout: RequestWaitTimeout}
	settings.DialOptions = append([]grpc.DialOption{grpc.WithBlock()}, m.DialOptions...)
	settings.MaxCallSendMsgSize = m.cluster.cfg.ClientMaxCallSendMsgSize
	settings.MaxCallRecvMsgSize = m.cluster.cfg.ClientMaxCallRecvMsgSize
	if m.ClientTLSInfo != nil {
		if settings.TLS, err = m.ClientTLSInfo.ClientConfig(); err != nil {
			return nil, err
		}
	}
	return newClientV3(settings, zap.NewNop())
}

// server has the methods that tests call on a member's embedded etcd.
type server struct{ member *member }

func (s server) ID() types.ID { return s.member.ID() }

func (s server) Alarm(ctx context.Context, request *pb.AlarmRequest) (*pb.AlarmResponse, error) {
	client, err := NewClientV3(s.member)
	if err != nil {
		return nil, err
	}
	defer client.Close()
	return toGRPC(client).Maintenance.Alarm(ctx, request)
}

func (server) TransferLeadership() error { panic(errInternal) }

func (server) FirstCommitInTermNotify() <-chan struct{} { panic(errInternal) }

func (server) AppliedIndex() uint64 { panic(errInternal) }
