package config

import (
	"strings"
	"testing"
)

func TestPoliciesSelectUnambiguousRetryTopics(t *testing.T) {
	for text, want := range map[string]bool{"": false, "aclEnable=true": true, "aclEnable=true\nenableRetryTopicV2=false": false} {
		if c, _, err := load(text); err != nil || c.EnableRetryTopicV2 != want {
			t.Errorf("%q: %v", text, err)
		}
	}
}

func TestCredentialsUnderAMisspelledKeyAreHidden(t *testing.T) {
	_, report, err := load(`initAuthenticationUsr={"username":"root","password":"hunter2"}` + "\naclEnabled=false")
	if err != nil || len(report.Unknown) != 2 || strings.Contains(report.Unknown[0].String(), "hunter2") {
		t.Errorf("%v, %v", report.Unknown, err)
	}
}

func TestAccessSettings(t *testing.T) {
	const on, user = "authenticationEnabled=true\n", `initAuthenticationUser={"username":"root","password":"hunter2"}` + "\n"
	for _, text := range []string{
		"authenticationEnable=true", on + "AuthorizationEnabled=true", "aclEnabled=true", "tls.server.mod=enforcing",
		"authorizationEnabled=true", on + "authenticationProvider=com.example.Provider", on + "authorizationStrategy=Stateless",
		`initAuthenticationUser={"username":"root","pasword":"hunter2"}`, "innerClientAuthenticationCredentials=hunter2",
	} {
		if _, _, err := load(text); err == nil || strings.Contains(err.Error(), "hunter2") {
			t.Errorf("%s: %v", text, err)
		}
	}
	for _, text := range []string{"aclEnable=true # on\n", `authenticationEnabled="true"` + "\n",
		on + "authenticationMetadataProvider=org.apache.rocketmq.auth.authentication.provider.LocalAuthenticationMetadataProvider\n"} {
		c, _, err := load(text + user)
		if err != nil || !c.Authenticates() {
			t.Fatalf("%s: %v", text, err)
		}
		var printed strings.Builder
		_ = c.Write(&printed, false)
		if _, password := c.InitUser(); password != "hunter2" || strings.Contains(printed.String(), password) {
			t.Errorf("%s: %s", password, printed.String())
		}
	}
}
