// Lets each member in etcd's integration tests be a server process. The sockets of a member are relayed to its
// process, and so are the connections between members, so that a test can cut them.
package integration

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"launch"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/client/pkg/v3/testutil"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	"go.etcd.io/etcd/client/pkg/v3/types"
	v2 "go.etcd.io/etcd/client/v2"
	"go.etcd.io/etcd/server/v3/etcdserver"
	"google.golang.org/grpc"
)

// remote takes the place of the embedded server. A test that uses another method of that fails, also with etcd.
type remote struct {
	*etcdserver.EtcdServer
	spec    launch.Spec
	process *launch.Process
	id      types.ID
	peers   []*remote
	cut     sync.Map // the ids of the peers that it must not talk to
	open    sync.Map // listeners and connections
}

func (r *remote) status() *pb.StatusResponse {
	// This socket needs neither TLS nor a login.
	connection, err := grpc.Dial("unix://"+r.socket(), grpc.WithInsecure())
	if err != nil {
		panic(err)
	}
	defer connection.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	status, _ := pb.NewMaintenanceClient(connection).Status(ctx, &pb.StatusRequest{})
	return status // nil without an answer
}

func (r *remote) socket() string              { return filepath.Join(filepath.Dir(os.Getenv("LAUNCHER")), r.spec.Host+":0") }
func (r *remote) ID() types.ID                { return r.id }
func (r *remote) Lead() uint64                { return r.status().GetLeader() }
func (r *remote) Leader() types.ID            { return types.ID(r.Lead()) }
func (r *remote) StopNotify() <-chan struct{} { return r.process.Done }
func (r *remote) CutPeer(id types.ID)         { r.cut.Store(id, true) }
func (r *remote) MendPeer(id types.ID)        { r.cut.Delete(id) }

func (r *remote) isRunning() bool {
	select {
	case <-r.process.Done:
		return false
	default:
		return true
	}
}

// dialler returns the id of the peer that has opened a connection, by the inode of its socket.
func (r *remote) dialler(connection net.Conn) types.ID {
	from, isTCP := connection.RemoteAddr().(*net.TCPAddr)
	if !isTCP {
		return 0
	}
	table, _ := os.ReadFile("/proc/net/tcp")
	sockets := map[string]bool{}
	for _, line := range strings.Split(string(table), "\n") {
		if row := strings.Fields(line); len(row) > 9 && strings.HasSuffix(row[1], fmt.Sprintf(":%04X", from.Port)) {
			sockets["socket:["+row[9]+"]"] = true
		}
	}
	for _, peer := range r.peers {
		files, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", peer.process.Pid))
		for _, file := range files {
			if target, _ := os.Readlink(file); sockets[target] {
				return peer.id
			}
		}
	}
	return 0
}

func (r *remote) relay(listener net.Listener, port string) {
	r.open.Store(listener, true)
	go func() {
		for {
			outer, err := listener.Accept()
			if err != nil {
				return
			}
			inner, err := net.Dial("tcp", r.spec.Host+port)
			if err != nil {
				outer.Close()
				continue
			}
			if r.spec.RelayAddsTLS && port == ":2379" {
				inner = tls.Client(inner, &tls.Config{InsecureSkipVerify: true, NextProtos: []string{"h2"}})
			}
			r.open.Store(outer, true)
			peer := sync.OnceValue(func() types.ID { return r.dialler(outer) })
			go r.copy(inner, outer, peer)
			go r.copy(outer, inner, peer)
		}
	}()
}

func (r *remote) copy(to, from net.Conn, peer func() types.ID) {
	defer to.Close()
	defer from.Close()
	buffer := make([]byte, 64<<10)
	for {
		size, err := from.Read(buffer)
		isCut := false
		r.cut.Range(func(id, _ any) bool { isCut = id == peer(); return !isCut })
		if err != nil || isCut {
			return
		}
		if _, err = to.Write(buffer[:size]); err != nil {
			return
		}
	}
}

func (c *cluster) Launch(t testutil.TB) {
	hosts, peers := map[string]string{}, make([]*remote, len(c.Members))
	for i, m := range c.Members {
		hosts[m.Name] = launch.NewHost()
		spec := launch.Spec{
			Name: m.Name, Folder: m.DataDir, Host: hosts[m.Name], Peers: hosts,
			ElectionMs: int64(m.ElectionTicks) * int64(m.TickMs), ProgressMs: m.WatchProgressNotifyInterval.Milliseconds(),
			MaxTxnOps: c.cfg.MaxTxnOps, MaxBytes: c.cfg.MaxRequestBytes, TokenSeconds: m.TokenTTL,
		}
		enablesAuth := strings.Contains(t.Name(), "Auth") && !strings.Contains(t.Name(), "WithoutAuth")
		if tls := m.ClientTLSInfo; tls != nil {
			spec.CertFile, spec.KeyFile, spec.CAFile = tls.CertFile, tls.KeyFile, tls.TrustedCAFile
		} else if launch.IsRaftkv && len(c.Members) > 1 && enablesAuth {
			// raftkv refuses AuthEnable while its members accept plain text.
			spec.CertFile, spec.KeyFile, spec.CAFile = TestTLSInfo.CertFile, TestTLSInfo.KeyFile, TestTLSInfo.TrustedCAFile
			spec.RelayAddsTLS = true
		}
		m.s = &remote{EtcdServer: &etcdserver.EtcdServer{Cfg: m.ServerConfig}, spec: spec, peers: peers}
		peers[i] = m.s
	}
	for _, m := range c.Members {
		if err := m.Launch(); err != nil {
			t.Fatal(err)
		}
	}
	for _, r := range peers {
		launch.Await(func() bool {
			if !r.isRunning() {
				t.Fatalf("%s has ended", r.spec.Name)
			}
			status := r.status()
			r.id = types.ID(status.GetHeader().GetMemberId())
			return status.GetLeader() != 0 && !status.IsLearner
		})
	}
}

func (m *member) Launch() (err error) {
	r := m.s
	if r == nil {
		return fmt.Errorf("the adapter cannot add members")
	}
	r.spec.QuotaBytes = m.QuotaBackendBytes // some tests set it before a restart
	if r.process, err = launch.Start(r.spec); err != nil {
		return err
	}
	launch.Await(func() bool { return launch.Listens("tcp", r.spec.Host+":2379") || !r.isRunning() })
	if !r.isRunning() {
		return fmt.Errorf("%s has not started", m.Name)
	}
	for advertised, bound := range map[string]string{":2380": ":3380", ":2381": ":3381"} {
		listener, err := net.Listen("tcp", r.spec.Host+advertised)
		if err != nil {
			return err
		}
		r.relay(listener, bound)
	}
	r.open.Store(m.PeerListeners[0], true)
	r.relay(m.ClientListeners[0], ":2379")
	if m.grpcListener != nil {
		r.relay(m.grpcListener, ":2379")
	}
	if launch.IsRaftkv && r.spec.QuotaBytes > 0 {
		launch.Await(r.setQuota)
	}
	return nil
}

// setQuota returns whether raftkv has accepted the quota, which belongs to a namespace and needs a leader.
func (r *remote) setQuota() bool {
	dial := func(string, string) (net.Conn, error) { return net.Dial("unix", r.socket()) }
	body := strings.NewReader(fmt.Sprintf(`{"max_bytes": %d}`, r.spec.QuotaBytes))
	request, _ := http.NewRequest("PUT", "http://localhost/v1/namespaces/default", body)
	response, err := (&http.Transport{Dial: dial, DisableKeepAlives: true}).RoundTrip(request)
	return err == nil && response.Body.Close() == nil && response.StatusCode == http.StatusOK
}

func (m *member) Close() {
	if bridge := m.grpcBridge; bridge != nil {
		m.grpcBridge = nil
		bridge.Close()
	}
	if m.s != nil && m.s.process != nil {
		m.s.open.Range(func(each, _ any) bool { each.(io.Closer).Close(); m.s.open.Delete(each); return true })
		m.s.process.Kill()
	}
}

func (m *member) Pause() {
	for _, peer := range m.s.peers {
		m.s.CutPeer(peer.id)
		peer.CutPeer(m.s.id)
	}
}

func (m *member) Resume() {
	for _, peer := range m.s.peers {
		m.s.MendPeer(peer.id)
		peer.MendPeer(m.s.id)
	}
}

func (m *member) WaitStarted(testutil.TB) {
	launch.Await(func() bool { return m.s.status() != nil })
}

// waitLeader returns the position of the member that all running ones follow.
func (c *cluster) waitLeader(_ testutil.TB, members []*member) (position int) {
	launch.Await(func() bool {
		named := map[types.ID]bool{}
		for _, m := range members {
			if m.s.isRunning() {
				named[m.s.Leader()] = true
			}
		}
		for i, m := range members {
			if len(named) == 1 && named[m.s.id] && m.s.isRunning() {
				position = i
				return true
			}
		}
		return false
	})
	return position
}

func MustNewHTTPClient(testutil.TB, []string, *transport.TLSInfo) v2.Client {
	panic("the test needs etcd's v2 API")
}
