// Package stores runs Pontoon stores for the test suites of etcd and Kubernetes.
//
// It expects a network namespace of its own, because it assigns ports without probing them.
package stores

import (
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
)

// Layout decides which keyspace the clients use, and through which stores.
type Layout string

const (
	// Forwarded adds a store without a replica of the tenant's keyspace, which forwards the calls that it gets.
	Forwarded Layout = "forwarded"
	// Tenant gives the tenant's keyspace a replica on each store.
	Tenant Layout = "tenant"
	// Default uses the keyspace `default`, whose replicas follow etcd's membership calls.
	Default Layout = "default"
)

const (
	keyspace = "tenant"
	timeout  = 60 * time.Second
)

var assignedPorts atomic.Int32

// NewAddress returns an unused loopback address below the ephemeral ports.
func NewAddress() string {
	return fmt.Sprintf("127.0.0.1:%d", 10000+assignedPorts.Add(1))
}

// ChosenLayout returns the layout that the runner has chosen for this process's test.
func ChosenLayout() Layout {
	return Layout(os.Getenv("PONTOON_LAYOUT"))
}

// Until repeats an attempt until it succeeds. After a minute it returns the last error.
func Until(attempt func() error) error {
	for deadline := time.Now().Add(timeout); ; time.Sleep(20 * time.Millisecond) {
		if err := attempt(); err == nil || time.Now().After(deadline) {
			return err
		}
	}
}

// Store is a `pontoon serve` process that can be killed and started again.
type Store struct {
	Name, DataDir string
	// Client serves the tested keyspace. Admin is a second client listener, which is bound to no keyspace.
	Client, Admin, Peer string
	// Flags are added to every start.
	Flags []string

	clientTLS *transport.TLSInfo
	http      *http.Client
	process   *exec.Cmd
	exited    chan struct{}
}

// New prepares a store. Either TLS setting may be nil.
func New(name, dataDir string, clientTLS, peerTLS *transport.TLSInfo) (*Store, error) {
	s := &Store{Name: name, DataDir: dataDir, Client: NewAddress(), Admin: NewAddress(), Peer: NewAddress(), clientTLS: clientTLS}
	connections := &http.Transport{}
	s.http = &http.Client{Transport: connections, Timeout: 2 * time.Second}
	if clientTLS != nil {
		var err error
		if connections.TLSClientConfig, err = clientTLS.ClientConfig(); err != nil {
			return nil, err
		}
		s.Flags = clientTLSFlags(clientTLS)
	}
	if peerTLS != nil {
		s.Flags = append(s.Flags, "--tls-peer-cert="+peerTLS.CertFile, "--tls-peer-key="+peerTLS.KeyFile, "--tls-peer-ca="+peerTLS.TrustedCAFile)
	}
	return s, nil
}

func clientTLSFlags(info *transport.TLSInfo) []string {
	flags := []string{"--tls-cert=" + info.CertFile, "--tls-key=" + info.KeyFile, "--tls-ca=" + info.TrustedCAFile}
	if info.ClientCertAuth {
		flags = append(flags, "--tls-client-auth")
	}
	for flag, version := range map[string]uint16{"--tls-min-version=": info.MinVersion, "--tls-max-version=": info.MaxVersion} {
		if version != 0 {
			flags = append(flags, flag+strings.ReplaceAll(tls.VersionName(version), " ", ""))
		}
	}
	var suites []string
	for _, suite := range info.CipherSuites {
		suites = append(suites, tls.CipherSuiteName(suite))
	}
	if suites != nil {
		flags = append(flags, "--cipher-suites="+strings.Join(suites, ","))
	}
	return flags
}

// URL returns an address with the scheme of this store's client listeners.
func (s *Store) URL(address string) string {
	if s.clientTLS != nil {
		return "https://" + address
	}
	return "http://" + address
}

// Start runs the process with further flags, and waits until it listens for clients. The store logs to the test's output.
func (s *Store) Start(flags ...string) error {
	client := s.Client
	if ChosenLayout() != Default {
		client += "=" + keyspace
	}
	own := []string{
		"serve", "--log=warn", "--name=" + s.Name, "--data-dir=" + s.DataDir, "--founding-delay=0s", "--keyspace-metrics",
		"--listen-client=" + client, "--listen-client=" + s.Admin, "--listen-peer=" + s.Peer,
	}
	process, exited := exec.Command(os.Getenv("PONTOON_SERVER"), slices.Concat(own, s.Flags, flags)...), make(chan struct{})
	process.Stderr = os.Stderr
	process.Env = []string{}
	if err := process.Start(); err != nil {
		return err
	}
	s.process, s.exited = process, exited
	go func() {
		defer close(exited)
		process.Wait()
	}()
	err := Until(func() error {
		connection, err := net.Dial("tcp", s.Client)
		if err == nil {
			return connection.Close()
		}
		if !s.IsRunning() {
			return nil
		}
		return err
	})
	if err == nil && !s.IsRunning() {
		return fmt.Errorf("the store %s has ended with %v", s.Name, process.ProcessState)
	}
	return err
}

// Exited returns a channel that is closed when the current process has ended.
func (s *Store) Exited() <-chan struct{} { return s.exited }

// IsRunning reports whether the store was started and has not ended.
func (s *Store) IsRunning() bool {
	select {
	case <-s.exited:
		return false
	default:
		return s.process != nil
	}
}

// Kill ends the process without a leader transfer, as etcd's tests stop a member.
func (s *Store) Kill() {
	if s.process != nil {
		s.process.Process.Kill()
		<-s.exited
	}
	s.http.CloseIdleConnections()
}

// Status is a store's view of the tested keyspace.
type Status struct {
	Header struct {
		MemberID uint64 `json:"member_id,string"`
	}
	Leader uint64 `json:"leader,string"`
}

// Request sends an HTTP request to the tested keyspace. It returns an error unless the status is 200.
func (s *Store) Request(method, path, body string) (*http.Response, error) {
	request, err := http.NewRequest(method, s.URL(s.Client)+path, strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	response, err := s.http.Do(request)
	if err == nil && response.StatusCode != http.StatusOK {
		defer response.Body.Close()
		reason, _ := io.ReadAll(response.Body)
		return nil, fmt.Errorf("%s of %s: %s: %s", path, s.Name, response.Status, reason)
	}
	return response, err
}

// Call makes a call to the JSON gateway.
func (s *Store) Call(path, body string, result any) error {
	response, err := s.Request(http.MethodPost, "/v3/"+path, body)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	return json.NewDecoder(response.Body).Decode(result)
}

// Status calls Maintenance.Status.
func (s *Store) Status() (status Status, err error) {
	err = s.Call("maintenance/status", "{}", &status)
	return status, err
}

// Read makes a linearizable read, which succeeds only if the store reaches a leader.
// If the test has enabled authentication, the refusal of the anonymous read counts as a success.
func (s *Store) Read() error {
	err := s.Call("kv/range", `{"key": "AA=="}`, &struct{}{})
	if err != nil && strings.Contains(err.Error(), "user name is empty") {
		return nil
	}
	return err
}

// command runs a `pontoon` command against this store, and decodes its output.
func (s *Store) command(result any, words ...string) error {
	flags := []string{"--output=json", "--timeout=" + timeout.String(), "--endpoints=" + s.Admin}
	if info := s.clientTLS; info != nil {
		flags = append(flags, "--cacert="+info.TrustedCAFile, "--cert="+info.CertFile, "--key="+info.KeyFile)
	}
	var stderr strings.Builder
	command := exec.Command(os.Getenv("PONTOON_SERVER"), append(flags, words...)...)
	command.Env, command.Stderr = []string{}, &stderr
	output, err := command.Output()
	if err != nil {
		return fmt.Errorf("pontoon %s: %w: %s", strings.Join(words, " "), err, stderr.String())
	}
	return json.Unmarshal(output, result)
}

// Bootstrap starts a new cluster, and waits until each store serves the tested keyspace.
// In the layout Forwarded, it moves the store without a replica to the end of the slice.
func Bootstrap(stores []*Store) error {
	// The runner counts only the tests that print this line.
	fmt.Fprintf(os.Stderr, "starting %d Pontoon stores in the layout %s\n", len(stores), ChosenLayout())
	var peers []string
	for _, s := range stores {
		peers = append(peers, s.Name+"="+s.Peer)
	}
	failures := make([]error, len(stores))
	var starting sync.WaitGroup
	for i, s := range stores {
		s.Flags = append(s.Flags, "--initial-cluster="+strings.Join(peers, ","))
		starting.Go(func() { failures[i] = s.Start() })
	}
	starting.Wait()
	if err := errors.Join(failures...); err != nil {
		return err
	}
	if ChosenLayout() != Default {
		if err := createKeyspace(stores); err != nil {
			return err
		}
	}
	for _, s := range stores {
		if err := Until(s.Read); err != nil {
			return err
		}
	}
	return nil
}

func createKeyspace(stores []*Store) error {
	replicas := len(stores)
	if ChosenLayout() == Forwarded {
		replicas--
	}
	var listed struct {
		Stores []struct{ Store, Name string }
	}
	// The registry places replicas only on stores that have registered.
	err := Until(func() error {
		if err := stores[0].command(&listed, "store", "list"); err != nil || len(listed.Stores) == len(stores) {
			return err
		}
		return fmt.Errorf("only these stores have registered: %v", listed.Stores)
	})
	if err != nil {
		return err
	}
	var created struct{ Replicas []string }
	// A new cluster may refuse the command, or leave its outcome unknown.
	err = Until(func() error {
		err := stores[0].command(&created, "keyspace", "create", keyspace, "--replicas="+strconv.Itoa(replicas))
		if err != nil {
			err = errors.Join(err, stores[0].command(&created, "keyspace", "describe", keyspace))
		}
		if len(created.Replicas) == replicas {
			return nil
		}
		return errors.Join(err, fmt.Errorf("the keyspace has the replicas %v instead of %d", created.Replicas, replicas))
	})
	for _, it := range listed.Stores {
		if !slices.Contains(created.Replicas, it.Store) {
			at, last := slices.IndexFunc(stores, func(s *Store) bool { return s.Name == it.Name }), len(stores)-1
			stores[at], stores[last] = stores[last], stores[at]
		}
	}
	return err
}
