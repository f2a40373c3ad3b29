package apiserver

import (
	"context"
	"path"
	"sync"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	etcd "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	corev1 "k8s.io/api/core/v1"
	peers "k8s.io/apiserver/pkg/reconcilers"
	"k8s.io/apiserver/pkg/server/egressselector"
	"k8s.io/apiserver/pkg/storage/storagebackend"
	coreclient "k8s.io/client-go/kubernetes/typed/core/v1"
	discoveryclient "k8s.io/client-go/kubernetes/typed/discovery/v1"
	"k8s.io/klog/v2"
	"k8s.io/kubernetes/pkg/apis/core"
	"k8s.io/kubernetes/pkg/controlplane"
	controlplaneserver "k8s.io/kubernetes/pkg/controlplane/apiserver"
	"k8s.io/kubernetes/pkg/controlplane/reconcilers"
)

const (
	// The server's own Lease object lasts an hour. Upstream renews it every 10 s.
	identityRenewEvery = 5 * time.Minute
	// A key has 5 s left when it is renewed. After this time it is written instead.
	keepAliveWithin = 2 * time.Second
	// The directories of the two keys, as upstream names them.
	endpointKeys, peerKeys = "/masterleases/", "/peerserverleases/"
)

// renewWithoutWrites makes an idle server write almost nothing to the datastore.
//
// Each server announces its address in two keys that expire after 15 s. Upstream writes them again every 10 s, each time with a new
// lease of the datastore: 36 commits a minute. Keeping the lease alive needs none, and the keys of a lost server expire just as soon.
func renewWithoutWrites(config *controlplane.Config) error {
	controlplaneserver.IdentityLeaseRenewIntervalPeriod = identityRenewEvery
	storage, err := config.ControlPlane.StorageFactory.NewConfig(core.Resource("apiServerIPInfo"), &core.Endpoints{})
	if err != nil {
		return err
	}
	client, err := connect(storage.Transport)
	if client == nil {
		return err
	}
	keeperOf := func(directory string) *keeper {
		return &keeper{client: client, directory: path.Join("/", storage.Prefix, directory)}
	}
	if upstream := config.ControlPlane.PeerEndpointLeaseReconciler; upstream != nil {
		config.ControlPlane.PeerEndpointLeaseReconciler = keptPeer{upstream, keeperOf(peerKeys)}
	}
	if config.EndpointReconcilerType != reconcilers.LeaseEndpointReconcilerType {
		return nil
	}
	upstream, err := reconcilers.NewLeases(storage, endpointKeys, controlplane.DefaultEndpointReconcilerTTL)
	if err != nil {
		return err
	}
	loopback := config.ControlPlane.Generic.LoopbackClientConfig
	endpoints := reconcilers.NewEndpointsAdapter(coreclient.NewForConfigOrDie(loopback), discoveryclient.NewForConfigOrDie(loopback))
	config.EndpointReconcilerConfig.Reconciler = reconcilers.NewLeaseEndpointReconciler(endpoints, keptEndpoint{upstream, keeperOf(endpointKeys)})
	return nil
}

// connect returns no client for a datastore behind a proxy, which only upstream's client can reach.
func connect(settings storagebackend.TransportConfig) (*etcd.Client, error) {
	if settings.EgressLookup != nil {
		if dial, err := settings.EgressLookup(egressselector.Etcd.AsNetworkContext()); dial != nil || err != nil {
			return nil, err
		}
	}
	config := etcd.Config{Endpoints: settings.ServerList, Logger: zap.NewNop()}
	if settings.CertFile != "" || settings.KeyFile != "" || settings.TrustedCAFile != "" {
		files := transport.TLSInfo{CertFile: settings.CertFile, KeyFile: settings.KeyFile, TrustedCAFile: settings.TrustedCAFile}
		var err error
		if config.TLS, err = files.ClientConfig(); err != nil {
			return nil, err
		}
	}
	return etcd.New(config)
}

type keptEndpoint struct {
	reconcilers.Leases
	keeper *keeper
}

func (e keptEndpoint) UpdateLease(ip string) error {
	return e.keeper.renew(ip, func() error { return e.Leases.UpdateLease(ip) })
}

type keptPeer struct {
	peers.PeerEndpointLeaseReconciler
	keeper *keeper
}

func (p keptPeer) UpdateLease(server, ip string, ports []corev1.EndpointPort) error {
	return p.keeper.renew(server, func() error { return p.PeerEndpointLeaseReconciler.UpdateLease(server, ip, ports) })
}

// keeper keeps one key from expiring. Its name and content are the same for the life of the process.
type keeper struct {
	client    *etcd.Client
	directory string
	lock      sync.Mutex
	// The revision and the lease of this process's last write, or zero.
	revision int64
	lease    etcd.LeaseID
}

// renew calls write if the key is gone, if somebody else has written it, or if the datastore cannot keep leases alive, as kine cannot.
func (k *keeper) renew(name string, write func() error) error {
	k.lock.Lock()
	defer k.lock.Unlock()
	key := path.Join(k.directory, name)
	if k.revision != 0 && k.keepAlive(key) {
		return nil
	}
	k.revision = 0
	if err := write(); err != nil {
		return err
	}
	// The datastore answers. After an outage, this client would wait up to two minutes before it connects again.
	k.client.ActiveConnection().ResetConnectBackoff()
	limited, cancel := context.WithTimeout(context.Background(), keepAliveWithin)
	defer cancel()
	k.revision, k.lease = k.find(limited, key)
	return nil
}

func (k *keeper) keepAlive(key string) bool {
	limited, cancel := context.WithTimeout(context.Background(), keepAliveWithin)
	defer cancel()
	if revision, lease := k.find(limited, key); revision != k.revision || lease != k.lease {
		return false
	}
	_, err := k.client.KeepAliveOnce(limited, k.lease)
	if err != nil {
		klog.V(2).InfoS("Cannot keep the lease alive, writing the key again", "key", key, "err", err)
	}
	return err == nil
}

// find returns the revision and the lease of a key. They are zero if it is absent or the datastore does not answer.
func (k *keeper) find(limited context.Context, key string) (int64, etcd.LeaseID) {
	reply, err := k.client.Get(limited, key)
	if err != nil || len(reply.Kvs) == 0 {
		return 0, 0
	}
	return reply.Kvs[0].ModRevision, etcd.LeaseID(reply.Kvs[0].Lease)
}
