package stores

import (
	"io"
	"net"
	"sync"
)

// Link is a TCP proxy through which one store dials another, so that a test can partition them.
type Link struct {
	listener net.Listener
	target   string

	mutex       sync.Mutex
	isCut       bool
	connections []net.Conn
}

// NewLink makes `from` dial `to` through a new link. Call it before `from` starts.
func NewLink(from, to *Store) (*Link, error) {
	listener, err := net.Listen("tcp", NewAddress())
	if err != nil {
		return nil, err
	}
	from.Flags = append(from.Flags, "--dial="+to.Name+"="+listener.Addr().String())
	link := &Link{listener: listener, target: to.Peer}
	go func() {
		for {
			accepted, err := listener.Accept()
			if err != nil {
				return
			}
			link.connect(accepted)
		}
	}()
	return link, nil
}

func (l *Link) connect(accepted net.Conn) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if l.isCut {
		accepted.Close()
		return
	}
	dialled, err := net.Dial("tcp", l.target)
	if err != nil {
		accepted.Close()
		return
	}
	l.connections = append(l.connections, accepted, dialled)
	relay := func(to, from net.Conn) {
		io.Copy(to, from)
		to.Close()
	}
	go relay(accepted, dialled)
	go relay(dialled, accepted)
}

// SetCut closes the link's connections and refuses new ones, or accepts connections again.
func (l *Link) SetCut(isCut bool) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	l.isCut = isCut
	if isCut {
		for _, connection := range l.connections {
			connection.Close()
		}
		l.connections = nil
	}
}

// Close ends the link.
func (l *Link) Close() {
	l.listener.Close()
	l.SetCut(true)
}
