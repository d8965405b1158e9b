// Lets Kubernetes' storage tests use a server process in place of an embedded etcd.
package testserver

import (
	"context"
	"launch"
	"os"
	"testing"

	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/server/v3/embed"
	recording "k8s.io/apiserver/pkg/storage/testing"
)

func RunEtcd(t testing.TB, wanted *embed.Config) *kubernetes.Client {
	spec := launch.Spec{Name: "single", Folder: t.TempDir(), Host: launch.NewHost(), Tenant: os.Getenv("TENANT")}
	if wanted != nil {
		spec.ProgressMs = wanted.ExperimentalWatchProgressNotifyInterval.Milliseconds()
	}
	process, err := launch.Start(spec)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(process.Kill)
	address := spec.Host + ":2379"
	launch.Await(func() bool { return launch.Listens("tcp", address) })
	var c *kubernetes.Client
	launch.Await(func() bool { // a login fails until the accounts are applied
		c, err = kubernetes.New(etcd.Config{Endpoints: []string{"http://" + address}, Username: spec.Tenant, Password: spec.Tenant})
		return err == nil
	})
	launch.Await(func() bool {
		_, err := c.KV.Get(context.Background(), "ready")
		return err == nil
	})
	c.KV, c.Kubernetes = recording.NewKVRecorder(c.KV), recording.NewKubernetesRecorder(c.Kubernetes)
	return c
}
