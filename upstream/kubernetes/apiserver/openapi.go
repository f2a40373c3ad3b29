package apiserver

import (
	"bytes"
	"crypto/sha512"
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/emicklei/go-restful/v3"
	generic "k8s.io/apiserver/pkg/server"
	"k8s.io/apiserver/pkg/server/mux"
	"k8s.io/apiserver/pkg/server/routes"
	"k8s.io/apiserver/pkg/util/feature"
	"k8s.io/component-base/version"
	"k8s.io/kube-openapi/pkg/common"
	"k8s.io/kube-openapi/pkg/common/restfuladapter"
	"k8s.io/kube-openapi/pkg/handler3"
)

// keptFor is the time after its last request for which a document stays in memory.
const keptFor = time.Minute

// building lets one document be built at a time. Each build needs 8 MB, and some clients ask for all documents at once.
var building sync.Mutex

// releaseBuilders lets go of the schemas of all Go types, 8 MB for each version of OpenAPI, once a document is built. Where these two
// functions are unset, upstream's first builder sets them to closures that hold on to itself.
func releaseBuilders(config *generic.Config) {
	name := config.OpenAPIConfig.GetOperationIDAndTags
	ofRoute := func(route common.Route) (string, []string, error) {
		return name(route.(*restfuladapter.RouteAdapter).Route)
	}
	config.OpenAPIConfig.GetOperationIDAndTagsFromRoute = ofRoute
	config.OpenAPIV3Config.GetOperationIDAndTagsFromRoute = ofRoute
}

// serveOpenAPI serves the OpenAPI documents of the built-in kinds. Upstream's code builds each when it is asked for. Built at the
// start, they take more than a second and a third of an idle server's heap.
func serveOpenAPI(server *generic.GenericAPIServer, config *generic.Config) {
	paths, services := server.Handler.NonGoRestfulMux, server.Handler.GoRestfulContainer
	paths.Handle("/openapi/v2", &document{build: func(into *mux.PathRecorderMux) {
		routes.OpenAPI{Config: config.OpenAPIConfig}.InstallV2(services, into)
	}})

	// Building changes the schemas, and requests read the shared ones. Without them, each build makes its own.
	v3 := *config.OpenAPIV3Config
	v3.Definitions = nil
	index := handler3.OpenAPIV3Discovery{Paths: map[string]handler3.OpenAPIV3DiscoveryGroupVersion{}}
	for _, service := range services.RegisteredWebServices() {
		group, hash := service.RootPath()[1:], hashOf(service, config)
		if group == "version" {
			// The server of custom resources has the same document. Clients would get either hash.
			continue
		}
		path := "/openapi/v3/" + group
		index.Paths[group] = handler3.OpenAPIV3DiscoveryGroupVersion{ServerRelativeURL: path + "?hash=" + hash}
		paths.UnlistedHandle(path, cacheable(hash, &document{build: func(into *mux.PathRecorderMux) {
			routes.OpenAPI{V3Config: &v3}.InstallV3(restful.NewContainer().Add(service), into)
		}}))
	}
	text, _ := json.Marshal(index) // It has only strings.
	paths.HandleFunc("/openapi/v3", func(reply http.ResponseWriter, request *http.Request) {
		reply.Header().Set("Content-Type", "application/json")
		http.ServeContent(reply, request, "", time.Time{}, bytes.NewReader(text))
	})
}

// hashOf stands for the content of a group's document, by which clients cache it. It covers everything that the document is built from.
func hashOf(service *restful.WebService, config *generic.Config) string {
	hash := sha512.New()
	fmt.Fprintln(hash, version.Get(), config.EffectiveVersion, slices.Sorted(maps.Keys(config.OpenAPIV3Config.SecuritySchemes)))
	for _, gate := range slices.Sorted(maps.Keys(feature.DefaultMutableFeatureGate.GetAll())) {
		fmt.Fprintln(hash, gate, feature.DefaultFeatureGate.Enabled(gate))
	}
	var operations []string
	for _, route := range service.Routes() {
		operations = append(operations, route.String())
	}
	slices.Sort(operations)
	fmt.Fprintln(hash, service.RootPath(), operations)
	return fmt.Sprintf("%X", hash.Sum(nil))
}

// cacheable lets clients keep a reply for good if they have asked for the current hash.
func cacheable(hash string, next http.Handler) http.Handler {
	return http.HandlerFunc(func(reply http.ResponseWriter, request *http.Request) {
		if request.URL.Query().Get("hash") == hash {
			reply.Header().Set("Cache-Control", "public, immutable")
			reply.Header().Set("Expires", time.Now().UTC().AddDate(1, 0, 0).Format(http.TimeFormat))
		}
		// Upstream's handler would compare the hash with its own.
		request = request.Clone(request.Context())
		request.URL.RawQuery = ""
		next.ServeHTTP(reply, request)
	})
}

// document is one of upstream's handlers, which exists only while it is in use.
type document struct {
	build   func(into *mux.PathRecorderMux)
	lock    sync.Mutex
	handler *mux.PathRecorderMux
	unused  *time.Timer
}

func (d *document) ServeHTTP(reply http.ResponseWriter, request *http.Request) {
	d.use().ServeHTTP(reply, request)
}

func (d *document) use() http.Handler {
	d.lock.Lock()
	defer d.lock.Unlock()
	if d.handler == nil {
		building.Lock()
		defer building.Unlock()
		handler := mux.NewPathRecorderMux("openapi")
		d.build(handler)
		d.handler, d.unused = handler, time.AfterFunc(keptFor, d.drop)
	}
	d.unused.Reset(keptFor)
	return d.handler
}

func (d *document) drop() {
	d.lock.Lock()
	defer d.lock.Unlock()
	d.handler = nil
}
