package replicas

import (
	"context"
	"encoding/json"
	"errors"

	"peregrine/internal/catalog"
	"peregrine/wire"
)

// ReadCatalog asks the leading controller for a page of the catalog. The error is
// errors.ErrUnsupported if the controller is Apache RocketMQ's.
func (m *Manager) ReadCatalog(ctx context.Context, q catalog.Query) (page catalog.Page, err error) {
	response, err := m.callCatalog(ctx, wire.RequestControllerReadCatalog, q)
	if err == nil {
		err = json.Unmarshal(response.Body, &page)
	}
	return page, err
}

// ChangeCatalog sends a change once. A *wire.Error means that it has changed nothing. After any
// other error, it may have been committed or may still be.
func (m *Manager) ChangeCatalog(ctx context.Context, change catalog.Change) error {
	response, err := m.callCatalog(ctx, wire.RequestControllerChangeCatalog, change)
	if code := codeOf(err); code != wire.ResponseSuccess && code != wire.ResponseControllerNotLeader {
		return wire.NewError(code, string(response.Remark))
	}
	return err
}

func (m *Manager) callCatalog(ctx context.Context, code wire.RequestCode, request any) (*wire.Command, error) {
	// Apache RocketMQ's controllers have no catalog, so do not ask them. An administrator's change
	// then works even while they are down, and they do not log an unknown request each time.
	if m.isApache.Load() {
		return nil, errors.ErrUnsupported
	}
	body, _ := json.Marshal(request)
	response, err := m.callLeader(ctx, code, nil, body)
	if codeOf(err) == wire.ResponseRequestCodeNotSupported {
		return nil, errors.ErrUnsupported
	}
	return response, err
}
