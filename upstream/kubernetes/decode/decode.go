// Package decode turns values of the datastore into objects. The programs beside it register the kinds.
package decode

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"

	"k8s.io/apiserver/pkg/storage/value"
	"k8s.io/apiserver/pkg/storage/value/encrypt/secretbox"
	"k8s.io/kubernetes/pkg/api/legacyscheme"
)

// stored is a value of the datastore. Key is the secretbox key, if the value is encrypted.
type stored struct {
	Value []byte `json:"value"`
	Key   []byte `json:"key"`
}

type decoded struct {
	Object any    `json:"object,omitempty"`
	Error  string `json:"error,omitempty"`
}

// Run serves `k0s history`. It answers each stored on standard input with one decoded on a line of standard output.
func Run() {
	input, output := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	for {
		var request stored
		err := input.Decode(&request)
		if errors.Is(err, io.EOF) {
			return
		}
		if err == nil {
			object, failure := decode(request)
			answer := decoded{Object: object}
			if failure != nil {
				answer = decoded{Error: failure.Error()}
			}
			err = output.Encode(answer)
		}
		if err != nil {
			fmt.Fprintf(os.Stderr, "k0s-decode: %v\n", err)
			os.Exit(1)
		}
	}
}

func decode(request stored) (any, error) {
	data := request.Value
	if len(request.Key) == 32 {
		var err error
		box := secretbox.NewSecretboxTransformer([32]byte(request.Key))
		if data, _, err = box.TransformFromStorage(context.Background(), data, value.DefaultContext(nil)); err != nil {
			return nil, err
		}
	}
	// Custom resources.
	if bytes.HasPrefix(data, []byte("{")) && json.Valid(data) {
		return json.RawMessage(data), nil
	}
	object, kind, err := legacyscheme.Codecs.UniversalDeserializer().Decode(data, nil, nil)
	if err != nil {
		// The error may quote the value, which may be a secret.
		return nil, errors.New("it is not an object that this release of Kubernetes knows")
	}
	object.GetObjectKind().SetGroupVersionKind(*kind)
	return object, nil
}
