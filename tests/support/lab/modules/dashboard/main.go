// Validates the dashboard on stdin against Grafana's schema. Unknown, missing and mistyped fields are errors.
package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"

	"github.com/grafana/grafana-foundation-sdk/go/bargauge"
	"github.com/grafana/grafana-foundation-sdk/go/cog"
	"github.com/grafana/grafana-foundation-sdk/go/dashboard"
	"github.com/grafana/grafana-foundation-sdk/go/prometheus"
	"github.com/grafana/grafana-foundation-sdk/go/stat"
	"github.com/grafana/grafana-foundation-sdk/go/table"
	"github.com/grafana/grafana-foundation-sdk/go/timeseries"
)

func main() {
	known := cog.NewRuntime()
	known.RegisterDataqueryVariant(prometheus.VariantConfig())
	known.RegisterPanelcfgVariant(bargauge.VariantConfig())
	known.RegisterPanelcfgVariant(stat.VariantConfig())
	known.RegisterPanelcfgVariant(table.VariantConfig())
	known.RegisterPanelcfgVariant(timeseries.VariantConfig())
	text, err := io.ReadAll(os.Stdin)
	if err == nil {
		err = check(text, known)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func check(text []byte, known *cog.Runtime) error {
	strict, read := dashboard.Dashboard{}, dashboard.Dashboard{}
	// For a valid dashboard, this returns an error with an empty message. It does not keep what it has parsed.
	if err := strict.UnmarshalJSONStrict(text); err != nil && err.Error() != "" {
		return err
	}
	if err := json.Unmarshal(text, &read); err != nil {
		return err
	}
	found := []error{read.Validate()}
	for _, panel := range read.Panels {
		if panel.Panel == nil {
			continue // a row
		}
		// The options of an unregistered type would not be validated.
		if _, is := known.ConfigForPanelcfgVariant(panel.Panel.Type); !is {
			found = append(found, fmt.Errorf("panels of type %s are not checked yet: register it", panel.Panel.Type))
		}
	}
	return errors.Join(found...)
}
