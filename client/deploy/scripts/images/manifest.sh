# Starts a job that prints a manifest. The client contacts the registry itself, so it is told which
# registries the daemon uses without TLS.
: "${reference?}"

format='{{range .RegistryConfig.IndexConfigs}}{{if not .Secure}} {{.Name}} {{end}}{{end}}'
registry=${reference%%/*} insecure=
case ${registry%:*} in
    localhost|127.0.0.1) insecure=--insecure ;;
    *) case $(docker info --format "$format") in *" $registry "*) insecure=--insecure; esac
esac
docker manifest inspect $insecure -- "$reference" &
